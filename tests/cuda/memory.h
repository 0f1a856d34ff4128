// Device memory, registrations of host memory, and copies.

struct Registration {
    char *host;
    size_t bytes;
    uintptr_t device;
    bool is_read_only;
    // A copy of read-only pages, which kernels read where the host has punched a hole.
    std::unique_ptr<char[]> pinned;
    std::atomic<bool> has_ended = false;
};

// By their addresses on the host.
static auto &registrations = forever<std::map<uintptr_t, std::shared_ptr<Registration>>>();
// The size of each, by its address.
static auto &allocations = forever<std::map<char *, size_t>>();
static const size_t PAGE = getpagesize();

static size_t round_up(size_t bytes, size_t unit) { return (bytes + unit - 1) / unit * unit; }

static size_t registered_bytes(bool only_read_only) {
    size_t bytes = 0;
    for (auto &[_, registration] : registrations)
        if (registration->is_read_only || !only_read_only) bytes += registration->bytes;
    return bytes;
}

static Registration *registration_over(const void *host, size_t bytes) {
    auto next = registrations.lower_bound(uintptr_t(host) + bytes);
    if (next == registrations.begin()) return nullptr;
    Registration *last = std::prev(next)->second.get();
    return last->host + last->bytes > host ? last : nullptr;
}

enum Access { NO_ACCESS, READS, WRITES };

// The least access that this process has to a range.
static Access access_to(const void *host, size_t bytes) {
    FILE *maps = fopen("/proc/self/maps", "re");
    if (!maps) die("cannot read /proc/self/maps");
    uintptr_t next = uintptr_t(host), end = next + bytes, from, to;
    Access access = WRITES;
    char rights[5];
    while (next < end && fscanf(maps, "%lx-%lx %4s%*[^\n]", &from, &to, rights) == 3) {
        if (next < from || next >= to) continue;
        access = std::min(access, rights[1] == 'w' ? WRITES : rights[0] == 'r' ? READS : NO_ACCESS);
        next = to;
    }
    fclose(maps);
    return next < end ? NO_ACCESS : access;
}

// The memory holds garbage, and an inaccessible page follows it.
EXPORT int cuMemAlloc_v2(char **pointer, size_t bytes) {
    ENTER();
    TRY(check_unsafe(__func__));
    if (!bytes) return misuse(INVALID_VALUE, __func__, "the size is 0");
    size_t mapped = round_up(bytes, PAGE);
    void *start = mmap(nullptr, mapped + PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (start == MAP_FAILED || mprotect(start, mapped, PROT_READ | PROT_WRITE))
        return OUT_OF_MEMORY;
    memset(start, 0xa5, mapped);
    *pointer = (char *)start + mapped - round_up(bytes, 256);
    allocations[*pointer] = mapped;
    return SUCCESS;
}

// The addresses are never used again, so that a later access ends the process.
EXPORT int cuMemFree_v2(char *pointer) {
    ENTER();
    TRY(check_unsafe(__func__));
    if (has(FREE_WAITS)) TRY(wait_for_device(guard));
    auto allocation = allocations.extract(pointer);
    if (!allocation) return misuse(INVALID_VALUE, __func__, "this memory is not allocated");
    mmap(pointer - uintptr_t(pointer) % PAGE, allocation.mapped(), PROT_NONE,
         MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    return SUCCESS;
}

EXPORT int cuMemHostRegister_v2(char *host, size_t bytes, unsigned flags) {
    TRY(enter_context(__func__));
    if (has(SLOW_REGISTRATION)) {
        Guard all_calls(driver_lock);
        std::this_thread::sleep_for(std::chrono::milliseconds(50));
    }
    Access access = access_to(host, bytes);
    bool is_read_only = flags & 8;
    Guard guard(state);
    TRY(check_unsafe(__func__));
    if (is_read_only && has(NO_READ_ONLY)) return NOT_SUPPORTED;
    if (!bytes || access == NO_ACCESS)
        return misuse(INVALID_VALUE, __func__, "the range is empty or not mapped");
    if (access == READS && !is_read_only)
        return misuse(INVALID_VALUE, __func__, "a read-only mapping needs the read-only flag");
    if (registration_over(host, bytes))
        return misuse(HOST_MEMORY_ALREADY_REGISTERED, __func__, "the range overlaps another");
    if (has(SMALL_REGISTRATIONS) && is_read_only && registered_bytes(true) + bytes > 2 << 20)
        return OUT_OF_MEMORY;
    auto registration = std::make_shared<Registration>(host, bytes, uintptr_t(host), is_read_only);
    if (has(OTHER_ADDRESSES)) {
        // Nothing is mapped here, and neighbours on the host are not neighbours on the device.
        static uintptr_t next_device = 1ull << 44;
        registration->device = next_device + uintptr_t(host) % PAGE;
        next_device += round_up(bytes, PAGE) + 2 * PAGE;
    }
    if (is_read_only && !has(PAGE_TABLES)) {
        registration->pinned = std::make_unique<char[]>(bytes + 8);
        memcpy(registration->pinned.get(), host, bytes);
    }
    registrations[uintptr_t(host)] = registration;
    return SUCCESS;
}

EXPORT int cuMemHostUnregister(char *host) {
    ENTER();
    TRY(check_unsafe(__func__));
    if (has(FREE_WAITS)) TRY(wait_for_device(guard));
    auto found = registrations.extract(uintptr_t(host));
    if (!found) return misuse(HOST_MEMORY_NOT_REGISTERED, __func__, "no registration starts here");
    found.mapped()->has_ended = true;
    if (access_to(host, found.mapped()->bytes) == NO_ACCESS)
        return misuse(INVALID_VALUE, __func__, "the memory was unmapped while it was registered");
    return SUCCESS;
}

EXPORT int cuMemHostGetDevicePointer_v2(uintptr_t *device, char *host, unsigned) {
    ENTER();
    Registration *registration = registration_over(host, 1);
    if (!registration) return misuse(INVALID_VALUE, __func__, "this memory is not registered");
    *device = registration->device + (host - registration->host);
    return SUCCESS;
}

EXPORT int cuMemcpyDtoDAsync_v2(char *to, const char *from, size_t bytes, Stream *handle) {
    ENTER_STREAM(handle);
    return submit(__func__, stream, [=] { memmove(to, from, bytes); });
}

// Memory that is not registered is read before the call returns.
EXPORT int cuMemcpyHtoDAsync_v2(char *to, const char *from, size_t bytes, Stream *handle) {
    ENTER_STREAM(handle);
    if (stream->capture || registration_over(from, 1))
        return submit(__func__, stream, [=] { memcpy(to, from, bytes); });
    std::vector<char> staged(from, from + bytes);
    return submit(__func__, stream, [=] { std::ranges::copy(staged, to); });
}

// A copy to memory that is not registered makes the host wait.
EXPORT int cuMemcpyDtoHAsync_v2(char *to, const char *from, size_t bytes, Stream *handle) {
    ENTER_STREAM(handle);
    bool waits = !registration_over(to, 1);
    if (waits) TRY(check_waitable(__func__, stream));
    TRY(submit(__func__, stream, [=] { memcpy(to, from, bytes); }));
    return waits ? wait_for(guard, {stream->end()}) : SUCCESS;
}

EXPORT int cuMemsetD8Async(char *to, unsigned char byte, size_t bytes, Stream *handle) {
    ENTER_STREAM(handle);
    return submit(__func__, stream, [=] { memset(to, byte, bytes); });
}

static int run_and_wait(const char *call, Work work) {
    TRY(enter_context(call));
    Guard guard(state);
    TRY(check_unsafe(call));
    Stream *stream = stream_of(nullptr);
    TRY(submit(call, stream, work));
    return wait_for(guard, {stream->end()});
}

EXPORT int cuMemcpyHtoD_v2(char *to, const char *from, size_t bytes) {
    return run_and_wait(__func__, [=] { memcpy(to, from, bytes); });
}

EXPORT int cuMemcpyDtoH_v2(char *to, const char *from, size_t bytes) {
    return run_and_wait(__func__, [=] { memcpy(to, from, bytes); });
}

EXPORT int cuMemsetD8_v2(char *to, unsigned char byte, size_t bytes) {
    return run_and_wait(__func__, [=] { memset(to, byte, bytes); });
}
