// The kernel of a lookup. `scripts/write_ptx` compiles it to kernel.ptx, and the tests' stand-in
// driver compiles it for the host. abi.rs declares the same structures, and mailbox.rs is the other
// side of the protocol.
//
// A lookup has three stages, of which one launch may run several:
//
//   ASK     takes each table's version, turns ids into keys, and sends the host the keys of the
//           tables that have no version
//   WAIT    waits for the host's answer, if there was a request
//   GATHER  copies or decodes each row from its version or from the answer
//
// A graph replays the same arguments, so everything that changes between lookups is in memory. ASK
// and WAIT need a grid of one block. Any size of a block is right.

typedef unsigned long long u64;
typedef long long i64;
typedef unsigned u32;
typedef unsigned short u16;
typedef unsigned char u8;

#ifdef __CUDACC__
__device__ u64 timer_ns() {
    u64 now;
    asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(now) : : "memory");
    return now;
}

__device__ u64 host_load(const u64 *address) {
    u64 value;
    asm volatile("ld.relaxed.sys.u64 %0, [%1];" : "=l"(value) : "l"(address) : "memory");
    return value;
}

__device__ void host_store(u64 *address, u64 value) {
    asm volatile("st.relaxed.sys.u64 [%0], %1;" : : "l"(address), "l"(value) : "memory");
}

__device__ float of_f16(u16 bits) {
    float value;
    asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"(bits));
    return value;
}

__device__ u16 f16_of(float value) {
    u16 bits;
    asm("cvt.rn.f16.f32 %0, %1;" : "=h"(bits) : "f"(value));
    return bits;
}
#endif

enum { SOURCES_MAX = 64 };
enum Stage { ASK = 1, WAIT = 2, GATHER = 4 };
enum Cause { NONE, FAILED, LATE, OUT_OF_RANGE, BUSY, ENDED, SKIPPED };
enum Number { F32, F16, BF16, E4M3, E5M2, I8, U8, U4, E2M1, E8M0, ABSENT };
// An output has decoded values of F32, F16 or BF16, or else stored bytes.
enum Form { ROW = 3, FIRST_PLANE, OTHER_PLANES };

// The key of a dense table that stands for padding.
#define NO_ROW (~0ull)

// A word in host memory, and the values with which rows are valid.
struct Mark {
    const u64 *address;
    u64 values[2];
};

// One version of a sealed dense table, in device memory. It never changes.
struct Version {
    u64 rows, padding_key, block_shift, shard_shift, piece_shift, pieces_per_shard, mark_count;
    const u64 *const *pieces;
    // Words of the regions' headers, which change before the rows do.
    const Mark *marks;
};

// In pinned host memory. Each word has one writer.
struct Mailbox {
    // Written by the GPU.
    u64 started, started_at, asked, finished, calls_done, begun, padding[2];
    u64 failures, stalls, cause, cause_source, cause_id, more_padding[3];
    u64 counts[SOURCES_MAX];
    // Written by the host. `answered` is twice the number of a lookup, plus 1 if that has failed.
    // `ended` is the number of a lookup whose versions will not be renewed.
    u64 answered, ended, last_padding[6];
    u64 control[2 + SOURCES_MAX];
};

// The words of `control`. A table's word is the address of its version, or odd.
enum { STALLS_SEEN, VALID_UNTIL, TABLES };

// What the stages of one lookup share, in device memory.
struct State {
    // Twice the ticket of the last lookup, plus 1 while its kernels run; 0 once it has finished.
    u64 owner;
    u64 sequence, blocks_done, calls_done, failures, stalls;
    u64 cause, cause_source, cause_id, started_at, valid_until, is_asked, is_direct;
    const Version *versions[SOURCES_MAX];
    // For each source, the number of its leading keys that are looked up.
    u64 counts[SOURCES_MAX];
};

// The hash of one Engram layer, as in `mneme_proto::engram`.
struct Hash {
    i64 pad, eos, known;
    u64 pad_ends_text;
    const i64 *vocabulary, *multipliers;
    // For each head its order, its prime and its first row.
    const i64 *heads;
};

// What is fixed about one source, in device memory.
struct Source {
    u64 *keys, *host_keys;
    const u64 *host_rows;
    const Hash *hash;
    u64 first_row, rows, padding_id, padding_key;
    u32 table, heads, is_dense, has_padding;
    u32 words, row_bytes, first_plane_bytes, poison;
    // `dim` codes, then a scale for each `block` of them, then perhaps a bias.
    u32 dim, code, scale, block, has_bias, default_tail;
    float default_value;
    u32 unused;
};

// Ids of two axes. The hash reads up to `past` tokens before the first of each text.
struct Input {
    const u8 *ids;
    u32 stride, inner, keys;
    // The entries of the outer axis for each unit of the call's count.
    u16 group;
    u8 past, id_bytes;
};

struct Output {
    u8 *address;
    u64 outer_stride;
    u32 inner_stride, inner, words;
    u16 source, form;
};

struct Call {
    State *state;
    const Source *sources;
    Mailbox *mailbox;
    const u8 *count;
    // It names one lookup of the host's, and so all replays of a captured one.
    u64 ticket, deadline_ns;
    u32 stages, is_captured, traps, count_bytes, table_count, source_count, output_count, unused;
    Input inputs[SOURCES_MAX];
    Output outputs[SOURCES_MAX];
};

static_assert(sizeof(Call) == 3664 && sizeof(Source) == 128 && sizeof(State) == 1128, "abi.rs");
static_assert(sizeof(Mailbox) == 1232 && sizeof(Version) == 72 && sizeof(Hash) == 56, "abi.rs");

__device__ i64 integer_at(const u8 *array, u32 bytes, i64 index) {
    return bytes == 8 ? ((const i64 *)array)[index] : ((const int *)array)[index];
}

// The first of `count` items that a thread takes. Each list of items begins at the thread where the
// last one ended, so that the loads of short lists overlap.
__device__ u32 first_item(u32 &next, u32 count, u32 threads) {
    u32 first = next;
    next = (first + threads - count % threads) % threads;
    return first;
}

// Keeps the first cause of the lookup's failure.
__device__ void fail(State &state, u64 cause, u64 source = 0, u64 id = 0) {
    if (atomicCAS(&state.cause, (u64)NONE, cause) != NONE) return;
    state.cause_source = source;
    state.cause_id = id;
}

// Sets the status, or traps. A stall makes later lookups fail at once, until the host has seen it.
__device__ void report(const Call &call, u64 cause, u64 source, u64 id) {
    Mailbox &mailbox = *call.mailbox;
    if (cause != SKIPPED) {
        host_store(&mailbox.cause, cause);
        host_store(&mailbox.cause_source, source);
        host_store(&mailbox.cause_id, id);
    }
    if (cause == FAILED || cause == LATE) host_store(&mailbox.stalls, ++call.state->stalls);
    __threadfence_system();
    host_store(&mailbox.failures, atomicAdd(&call.state->failures, 1ull) + 1);
    __threadfence_system();
    if (call.traps) __trap();
}

// The row of one head for the token at `position` of `text`.
__device__ u64 hashed(const Call &call, u32 index, const u8 *text, u32 position, u32 head) {
    const Input &input = call.inputs[index];
    const Hash &hash = *call.sources[index].hash;
    const i64 *own = hash.heads + 3 * head;
    u64 mix = 0;
    bool is_in_text = true;
    for (i64 back = 0; back < own[0]; back++) {
        i64 at = position - back;
        i64 token = at + input.past < 0 ? -1 : integer_at(text, input.id_bytes, at);
        if (back > 0 && token == hash.eos) token = -1;
        if (token >= hash.known) {
            fail(*call.state, OUT_OF_RANGE, index, token);
            return NO_ROW;
        }
        if (token >= 0 && hash.vocabulary) token = hash.vocabulary[token];
        is_in_text &= token >= 0;
        mix ^= (u64)(is_in_text ? token : hash.pad) * (u64)hash.multipliers[back];
        is_in_text &= !(hash.pad_ends_text && back > 0 && token == hash.pad);
    }
    i64 rest = (i64)mix % own[1];
    return (rest < 0 ? rest + own[1] : rest) + own[2];
}

__device__ u64 key_at(const Call &call, u32 index, const Version *version, u32 at) {
    const Input &input = call.inputs[index];
    const Source &source = call.sources[index];
    u32 lane = at / source.heads, position = lane % input.inner;
    const u8 *ids = input.ids + (u64)(lane / input.inner) * input.stride * input.id_bytes;
    u64 id = source.hash ? hashed(call, index, ids, position, at % source.heads)
                         : integer_at(ids, input.id_bytes, position);
    if (!source.is_dense) return id;
    if (source.has_padding && id == source.padding_id) return NO_ROW;
    u64 key = id + source.first_row;
    if (id >= source.rows || (version && key >= version->rows)) {
        fail(*call.state, OUT_OF_RANGE, index, id);
        return NO_ROW;
    }
    return version && key == version->padding_key ? NO_ROW : key;
}

// Whether this launch may use the state. A new lookup replaces one that has begun and is not
// running, whose later stages then fail. It tells the host before it reads any version.
__device__ bool enter(const Call &call) {
    State &state = *call.state;
    u64 begun = 2 * call.ticket, running = begun + 1;
    if (call.stages == GATHER) return state.owner == running;
    if (!(call.stages & ASK)) return atomicCAS(&state.owner, begun, running) == begun;
    u64 owner = atomicCAS(&state.owner, 0ull, running);
    if (owner & 1 || (owner && atomicCAS(&state.owner, owner, running) != owner)) return false;
    __threadfence();
    state.cause = state.is_asked = state.is_direct = 0;
    state.started_at = timer_ns();
    host_store(&call.mailbox->started_at, state.started_at);
    host_store(&call.mailbox->started, ++state.sequence);
    __threadfence_system();
    return true;
}

__device__ void ask(const Call &call) {
    __shared__ u64 control[TABLES + SOURCES_MAX];
    State &state = *call.state;
    Mailbox &mailbox = *call.mailbox;
    for (u32 at = threadIdx.x; at < TABLES + call.table_count; at += blockDim.x) {
        control[at] = host_load(&mailbox.control[at]);
    }
    __syncthreads();
    for (u32 index = threadIdx.x; index < call.source_count; index += blockDim.x) {
        const Input &input = call.inputs[index];
        const Source &source = call.sources[index];
        u64 word = control[TABLES + source.table], keys = input.keys;
        if (call.count) {
            i64 count = integer_at(call.count, call.count_bytes, 0);
            u64 most = (u64)(count < 0 ? 0 : count < (i64)keys ? count : keys) * input.group;
            if (most < keys) most *= input.inner * source.heads;
            if (most < keys) keys = most;
        }
        bool is_direct = !(word & 1) && state.started_at < control[VALID_UNTIL];
        state.versions[index] = is_direct && keys ? (const Version *)word : 0;
        state.counts[index] = keys;
        if (keys) atomicExch(is_direct ? &state.is_direct : &state.is_asked, 1ull);
    }
    __syncthreads();
    for (u32 index = 0, next = threadIdx.x; index < call.source_count; index++) {
        u32 keys = call.inputs[index].keys, at = first_item(next, keys, blockDim.x);
        if (at >= keys) continue;
        const Source &source = call.sources[index];
        const Version *version = state.versions[index];
        for (keys = state.counts[index]; at < keys; at += blockDim.x) {
            u64 key = source.keys[at] = key_at(call, index, version, at);
            if (!version) host_store(source.host_keys + at, key);
        }
    }
    for (u32 at = threadIdx.x; state.is_asked && at < call.source_count; at += blockDim.x) {
        host_store(&mailbox.counts[at], state.versions[at] ? 0 : state.counts[at]);
    }
    __syncthreads();
    if (threadIdx.x != 0) return;
    state.valid_until = control[VALID_UNTIL];
    if (!state.is_asked) return;
    if (control[STALLS_SEEN] != state.stalls) fail(state, SKIPPED);
    __threadfence_system();
    if (state.cause == NONE) host_store(&mailbox.asked, state.sequence);
}

__device__ void wait(const Call &call) {
    State &state = *call.state;
    if (!state.is_asked || state.cause != NONE) return;
    for (;; __nanosleep(64)) {
        // The timer comes first, so an answer that came while this kernel was preempted counts.
        bool is_late = timer_ns() - state.started_at > call.deadline_ns;
        u64 answered = host_load(&call.mailbox->answered);
        if (answered >> 1 == state.sequence) {
            if (answered & 1) fail(state, FAILED);
            __threadfence_system();
            return;
        }
        if (is_late) return fail(state, LATE);
    }
}

__device__ u32 bits_of(u32 number) {
    return number == F32 ? 32 : number <= BF16 ? 16 : number == U4 || number == E2M1 ? 4 : 8;
}

// The number in the low bits of `bits`.
__device__ float value_of(u32 number, u32 bits) {
    const float nan = __uint_as_float(0x7FC00000);
    u32 byte = bits & 0xFF;
    switch (number) {
    case F32: return __uint_as_float(bits);
    case F16: return of_f16(bits);
    case BF16: return __uint_as_float(bits << 16);
    case E5M2: return of_f16(byte << 8);
    case I8: return (signed char)byte;
    case U8: return byte;
    case U4: return byte & 15;
    // In the places of an f16's bits, these two differ from it only by their exponent's bias.
    case E4M3:
        return (byte & 127) == 127 ? nan : of_f16((byte & 128) << 8 | (byte & 127) << 7) * 256;
    case E2M1: return of_f16((byte & 8) << 12 | (byte & 7) << 9) * 16384;
    default: return byte == 255 ? nan : __uint_as_float(byte ? byte << 23 : 0x400000);
    }
}

// Up to four bytes of a row, at any alignment.
__device__ u32 bytes_at(const u64 *row, u32 first, u32 count) {
    u64 bits = host_load(row + first / 8) >> first % 8 * 8;
    if (first % 8 + count > 8) bits |= host_load(row + first / 8 + 1) << (64 - first % 8 * 8);
    return bits & ((1ull << 8 * count) - 1);
}

__device__ void store_value(u8 *to, u32 form, u32 index, float value) {
    u32 bits = __float_as_uint(value);
    if (form == F32) {
        ((float *)to)[index] = value;
    } else if (form == F16) {
        ((u16 *)to)[index] = f16_of(value);
    } else {
        ((u16 *)to)[index] = value != value ? 0x7FC0 : (bits + 0x7FFF + (bits >> 16 & 1)) >> 16;
    }
}

// One word of a row, and where that row goes. Padding has no row, and bits of 0.
struct Item {
    const u64 *row;
    u64 bits;
    u32 word;
    u8 *to;
};

// Writes the values whose codes are in an item. Without a row they are `fill`.
__device__ void decode(const Source &source, u32 form, Item item, float fill) {
    auto [row, codes, word, to] = item;
    u32 bits = bits_of(source.code), first = word * (64 / bits), end = first + 64 / bits;
    if (end > source.dim) end = source.dim;
    if (first >= end) return;
    u32 scale_bytes = bits_of(source.scale) / 8, block_end = 0;
    float scale = 1, bias = 0;
    for (u32 index = first; index < end; index++, codes >>= bits) {
        if (row && source.scale != ABSENT && index >= block_end) {
            u32 block = index / source.block, at = source.first_plane_bytes + block * scale_bytes;
            u32 scale_bits = bytes_at(row, at, scale_bytes);
            u32 bias_bits = source.has_bias ? bytes_at(row, at + scale_bytes, scale_bytes) : 0;
            block_end = (block + 1) * source.block;
            scale = value_of(source.scale, scale_bits);
            bias = value_of(source.scale, bias_bits);
            if (source.default_tail && source.default_tail == (bias_bits << 16 | scale_bits)) {
                row = 0;
                fill = source.default_value;
            }
        }
        float value = value_of(source.code, codes);
        value = source.has_bias ? fmaf(value, scale, bias) : value * scale;
        store_value(to, form, index, row ? value : fill);
    }
}

// The bytes of a row that a form takes. Values come from the first plane, and from their scales.
__device__ u32 first_byte(const Source &source, u32 form) {
    return form == OTHER_PLANES ? source.first_plane_bytes : 0;
}

__device__ u32 end_byte(const Source &source, u32 form) {
    return form == ROW || form == OTHER_PLANES ? source.row_bytes : source.first_plane_bytes;
}

// Writes the bytes of an item that belong to the output.
__device__ void copy(const Source &source, u32 form, Item item, u32 poison) {
    auto [row, bits, word, to] = item;
    u32 first = first_byte(source, form), end = end_byte(source, form), at = word * 8;
    if (!poison && at >= first && at + 8 <= end && (u64)(to + (at - first)) % 8 == 0) {
        *(u64 *)(to + (at - first)) = bits;
        return;
    }
    for (u32 last = at + 8; at < last; at++, bits >>= 8) {
        u8 byte = poison ? poison >> (at < source.first_plane_bytes ? 0 : 8) : bits;
        if (at >= first && at < end) to[at - first] = byte;
    }
}

// Null for padding.
__device__ const u64 *row_at(const Source &source, const Version *version, u32 at) {
    u64 key = source.keys[at];
    if ((source.is_dense || source.has_padding) && key == source.padding_key) return 0;
    if (!version) return source.host_rows + (u64)at * source.words;
    // The layout is that of `mneme_proto::dense`.
    u64 block = key >> version->block_shift, shard = block & ((1ull << version->shard_shift) - 1);
    u64 local = block >> version->shard_shift << version->block_shift;
    local += key - (block << version->block_shift);
    u64 piece = local >> version->piece_shift;
    const u64 *first = version->pieces[shard * version->pieces_per_shard + piece];
    return first + (local - (piece << version->piece_shift)) * source.words;
}

// Fills the outputs, with one word of a row for each item, so that a warp reads adjacent bytes.
// After a failure it reads neither the state nor host memory, and writes NaN, or zeros for codes.
__device__ void gather(const Call &call, bool has_failed, u32 thread, u32 threads) {
    for (u32 index = 0, next = thread; index < call.output_count; index++) {
        const Output &output = call.outputs[index];
        u32 items = call.inputs[output.source].keys * output.words;
        u32 item = first_item(next, items, threads);
        if (item >= items) continue;
        const Source &source = call.sources[output.source];
        const Version *version = has_failed ? 0 : call.state->versions[output.source];
        u32 count = has_failed ? 0 : call.state->counts[output.source];
        u32 first = first_byte(source, output.form), end = end_byte(source, output.form);
        auto load = [&](u32 number) {
            u32 at = number / output.words, word = number % output.words;
            bool is_read = at < count && word * 8 + 8 > first && word * 8 < end;
            const u64 *row = is_read ? row_at(source, version, at) : 0;
            u8 *to = output.address + at / output.inner * output.outer_stride;
            to += (u64)(at % output.inner) * output.inner_stride;
            return Item{row, row ? host_load(row + word) : 0, word, to};
        };
        // The load of the next item is under way while this one is written.
        for (Item own = load(item), ahead; item < items; own = ahead) {
            item += threads;
            ahead = load(item);
            if (output.form >= ROW) {
                copy(source, output.form, own, has_failed ? source.poison : 0);
            } else {
                decode(source, output.form, own, __uint_as_float(has_failed ? ~0u : 0));
            }
        }
    }
}

// Fails unless the versions were still valid after their rows were read (I-7).
__device__ void validate(const Call &call) {
    State &state = *call.state;
    // Each source has a warp, so that all loads overlap.
    for (u32 lane = threadIdx.x; lane < 32 * call.source_count; lane += blockDim.x) {
        const Version *version = state.versions[lane / 32];
        for (u32 at = lane % 32; version && at < version->mark_count; at += 32) {
            const Mark &mark = version->marks[at];
            u64 value = host_load(mark.address);
            if (value != mark.values[0] && value != mark.values[1]) fail(state, ENDED);
        }
    }
    if (threadIdx.x != 0) return;
    // A view never becomes valid again, so a later renewal also covers the reads.
    u64 read_at = timer_ns(), waits_from = state.is_asked ? state.started_at : read_at;
    for (u64 until = state.valid_until; read_at >= until; __nanosleep(64)) {
        bool is_late = timer_ns() - waits_from > call.deadline_ns;
        until = host_load(&call.mailbox->control[VALID_UNTIL]);
        if (read_at < until) return;
        if (host_load(&call.mailbox->ended) == state.sequence) return fail(state, ENDED);
        if (is_late) return fail(state, LATE);
    }
}

// Gives all threads of the block the condition of its first thread.
#define AGREED(condition) \
    (__syncthreads(), threadIdx.x == 0 && (agreed = (condition)), __syncthreads(), agreed)

// The GATHER stage. Returns whether this block is the last one, which ends the lookup.
__device__ bool gather_and_validate(const Call &call) {
    __shared__ bool agreed;
    State &state = *call.state;
    bool has_failed = AGREED(state.cause != NONE);
    gather(call, has_failed, blockIdx.x * blockDim.x + threadIdx.x, gridDim.x * blockDim.x);
    if (gridDim.x > 1) {
        __threadfence();
        if (!AGREED(atomicAdd(&state.blocks_done, 1ull) == gridDim.x - 1)) return false;
        __threadfence();
    }
    __syncthreads();
    if (!has_failed && state.is_direct) validate(call);
    if (AGREED(state.cause != NONE) && !has_failed) gather(call, true, threadIdx.x, blockDim.x);
    __syncthreads();
    if (threadIdx.x == 0 && state.cause != NONE) {
        report(call, state.cause, state.cause_source, state.cause_id);
    }
    return true;
}

// One call of the host is ASK alone, or ends with GATHER. Without outputs it cancels the lookup.
extern "C" __global__ void __launch_bounds__(1024) lookup(const __grid_constant__ Call call) {
    __shared__ bool agreed;
    State &state = *call.state;
    bool is_owner = AGREED(enter(call)), is_first = threadIdx.x == 0;
    if (is_owner) {
        if (call.stages & ASK) ask(call);
        if (call.stages & WAIT && call.output_count && is_first) wait(call);
        if (call.stages & GATHER && call.output_count && !gather_and_validate(call)) return;
    } else if (blockIdx.x != 0) {
        return;
    } else if (call.stages & GATHER && call.output_count) {
        gather(call, true, threadIdx.x, blockDim.x);
        __syncthreads();
        if (is_first) report(call, BUSY, 0, 0);
    }
    if (!is_first || !(call.stages == ASK || call.stages & GATHER)) return;
    Mailbox &mailbox = *call.mailbox;
    if (!call.is_captured) host_store(&mailbox.calls_done, atomicAdd(&state.calls_done, 1ull) + 1);
    if (!is_owner) return;
    // Every load of a version's word or rows has returned by now, so these stores follow them.
    host_store(call.stages & GATHER ? &mailbox.finished : &mailbox.begun, state.sequence);
    state.blocks_done = 0;
    __threadfence();
    atomicExch(&state.owner, call.stages & GATHER ? 0 : 2 * call.ticket);
}
