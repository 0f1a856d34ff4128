// A stand-in for NVIDIA's libcuda.so.1, for tests on hosts without a GPU:
//
//     LD_LIBRARY_PATH=$(tests/cuda/build) MNEME_CUDA_PROFILE=page-tables,odd-timer PROGRAM
//
// It has two devices. A stream is a thread, a graph is a list, and any host memory serves as device
// memory. The only kernel is the host's build of client/gpu/src/kernel.cu. Its blocks, their
// threads and the branches of a graph run in an order that MNEME_CUDA_SEED decides.
//
// A call that the driver's manual forbids prints what was wrong, and aborts the process. So does a
// kernel that touches host memory without a registration. A trap ends its context, as on a GPU.
//
// MNEME_CUDA_PROFILE holds any of these words, with commas between them:
//
//     lenient              A forbidden call returns the real driver's error, and does not abort.
//     no-device            cuInit finds no GPU.
//     bad-ptx              No module loads.
//     no-read-only         Memory cannot be registered as read-only.
//     slow-registration    A registration takes 50 ms, during which all other calls wait.
//     small-registrations  No more than 2 MiB of read-only memory can be registered.
//     other-addresses      The device pointers of host memory differ from its addresses.
//     page-tables          The GPU uses the host's page tables: a punched hole gives zeros.
//                          Without this word, read-only pages outlive the hole.
//     wrong-bytes          Beyond its first page, a read-only registration gives wrong bits.
//     blind                A running kernel does not see the host's stores.
//     free-waits           cuMemFree and cuMemHostUnregister wait for all streams of the device.
//     odd-timer            The GPU's timer starts at 0, is 0.02 % slow, and ticks every 131 us.
//
// To hold a stream still, give it a host function that waits. Tests may also call these functions:
//
//     void standin_hold_reads(int on)          Kernels stand still when they read read-only memory.
//     long long standin_count(const char *)    Reads one of the counters below.
//
//     launches, graph_launches         Calls of cuLaunchKernel (even captured) and cuGraphLaunch.
//     kernels                          Kernels that have ended, even in graphs.
//     waits, own_waits                 Calls that wait for the GPU, by all threads and by this one.
//     registrations, registered_bytes  What is registered now,
//     read_only_bytes                  and how much of it is read-only.
//     allocations                      Results of cuMemAlloc that are not freed.
//     held_reads                       Kernels that standin_hold_reads holds now.
//     misuses                          Forbidden calls, under the profile `lenient`.

#include "contexts.h"
#include "streams.h"
#include "graphs.h"
#include "memory.h"
#include "kernels.h"

EXPORT void standin_hold_reads(int on) { reads_are_held = on; }

EXPORT long long standin_count(const char *name) {
    Guard guard(state);
    const std::pair<std::string_view, long long> all[] = {
        {"launches", counts.launches},
        {"graph_launches", counts.graph_launches},
        {"kernels", counts.kernels},
        {"waits", counts.waits},
        {"own_waits", own_waits},
        {"registrations", registrations.size()},
        {"registered_bytes", registered_bytes(false)},
        {"read_only_bytes", registered_bytes(true)},
        {"allocations", allocations.size()},
        {"held_reads", counts.held_reads},
        {"misuses", counts.misuses},
    };
    for (auto [known, count] : all)
        if (known == name) return count;
    die("there is no counter '%s'", name);
}
