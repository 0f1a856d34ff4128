// Streams and events, and what a capture forbids them.

using Work = std::function<void()>;

// A place in a stream, which is reached when all work before it has ended.
struct Mark {
    Stream *stream = nullptr;
    uint64_t position = 0;
};

struct Node {
    Work work;
    std::set<size_t> after;
};

// Serves as a graph and as its executable form.
struct Graph {
    struct Content {
        std::vector<Node> nodes;
        std::vector<std::shared_ptr<void>> user_objects;
    };
    // Executables and launches share it.
    std::shared_ptr<Content> content;
    Mark last_launch;
};

enum CaptureMode { GLOBAL, THREAD_LOCAL, RELAXED };
struct Capture {
    Stream *origin;
    int mode;
    std::thread::id thread;
    uint64_t id;
    Graph *graph;
    bool is_spoiled = false, has_ended = false;
};

struct Stream {
    struct Item {
        Work work;
        std::vector<Mark> after;
    };
    Context *context;
    // Whether it synchronizes with the default stream.
    bool is_blocking;
    bool is_destroyed = false;
    std::deque<Item> queue;
    uint64_t submitted = 0, done = 0;
    std::condition_variable has_work;
    std::shared_ptr<Capture> capture;
    // The nodes that the next captured one follows.
    std::set<size_t> tails;

    Mark end() { return {this, submitted}; }
};

struct Event {
    Mark mark;
    std::shared_ptr<uint64_t> time_ns;
    std::shared_ptr<Capture> capture;
    std::set<size_t> tails;
};

// The streams whose threads run.
static auto &streams = forever<std::set<Stream *>>();
static auto &events = forever<std::set<Event *>>();
static auto &progress = forever<std::condition_variable>();
static thread_local int capture_mode = GLOBAL;

static bool is_reached(Mark mark) { return !mark.stream || mark.stream->done >= mark.position; }

static void serve(Stream *stream) {
    is_stream_thread = true;
    prctl(PR_SET_NAME, "cuda-stream");
    prctl(PR_SET_TIMERSLACK, 1000);
    push_context("a stream", stream->context);
    Guard guard(state);
    while (!stream->is_destroyed || !stream->queue.empty()) {
        if (stream->queue.empty()) {
            stream->has_work.wait(guard);
            continue;
        }
        auto item = std::move(stream->queue.front());
        stream->queue.pop_front();
        progress.wait(guard, [&] { return std::ranges::all_of(item.after, is_reached); });
        guard.unlock();
        if (item.work && !stream->context->sticky_error) item.work();
        guard.lock();
        stream->done++;
        progress.notify_all();
    }
    // The stream itself stays, since marks may still name it.
    streams.erase(stream);
}

static Stream *new_stream(bool is_blocking) {
    auto *stream = new Stream{current(), is_blocking};
    streams.insert(stream);
    std::thread(serve, stream).detach();
    return stream;
}

// Null, CU_STREAM_LEGACY and CU_STREAM_PER_THREAD all name the context's one default stream.
static bool is_default(Stream *handle) { return uintptr_t(handle) <= 2; }

static Stream *stream_of(Stream *handle) {
    if (!is_default(handle))
        return streams.contains(handle) && !handle->is_destroyed ? handle : nullptr;
    if (!current()->default_stream) current()->default_stream = new_stream(true);
    return current()->default_stream;
}

#define ENTER_STREAM(handle)            \
    ENTER();                            \
    Stream *stream = stream_of(handle); \
    if (!stream) return misuse(INVALID_HANDLE, __func__, "this is no stream")

#define CHECK_EVENT(event) \
    if (!events.contains(event)) return misuse(INVALID_HANDLE, __func__, "this is no event")

static int spoil(Capture &capture, int error, const char *call, const char *what) {
    capture.is_spoiled = true;
    return misuse(error, call, what);
}

// The rule of cuThreadExchangeStreamCaptureMode for "potentially unsafe" calls.
static int check_unsafe(const char *call) {
    if (capture_mode == RELAXED) return SUCCESS;
    for (Stream *stream : streams) {
        Capture *capture = stream->capture.get();
        if (!capture || capture->mode == RELAXED) continue;
        bool is_own = capture->thread == std::this_thread::get_id();
        if (is_own || (capture->mode == GLOBAL && capture_mode == GLOBAL))
            return spoil(*capture, STREAM_CAPTURE_UNSUPPORTED, call,
                         "called during a capture, by a thread that is not in the relaxed mode");
    }
    return SUCCESS;
}

// Puts work behind all that the stream has, or into its capture.
static int submit(const char *call, Stream *stream, Work work, Mark after = {}) {
    if (Capture *capture = stream->capture.get()) {
        if (capture->is_spoiled) return STREAM_CAPTURE_INVALIDATED;
        auto &nodes = capture->graph->content->nodes;
        nodes.push_back({std::move(work), stream->tails});
        stream->tails = {nodes.size() - 1};
        return SUCCESS;
    }
    Stream::Item item{std::move(work), {after}};
    Stream *legacy = stream->context->default_stream;
    if (stream == legacy) {
        for (Stream *other : streams) {
            if (other->context != stream->context || !other->is_blocking) continue;
            if (other->capture)
                return spoil(*other->capture, STREAM_CAPTURE_IMPLICIT, call,
                             "the default stream is used while a blocking stream captures");
            item.after.push_back(other->end());
        }
    } else if (legacy && stream->is_blocking) {
        item.after.push_back(legacy->end());
    }
    stream->queue.push_back(std::move(item));
    stream->submitted++;
    stream->has_work.notify_one();
    return SUCCESS;
}

static int wait_for(Guard &guard, const std::vector<Mark> &marks) {
    counts.waits++;
    own_waits++;
    progress.wait(guard, [&] { return std::ranges::all_of(marks, is_reached); });
    return current()->sticky_error;
}

static int wait_for_device(Guard &guard) {
    std::vector<Mark> ends;
    for (Stream *stream : streams)
        if (stream->context == current()) ends.push_back(stream->end());
    return wait_for(guard, ends);
}

static int check_waitable(const char *call, Stream *stream) {
    if (!stream->capture) return check_unsafe(call);
    return spoil(*stream->capture, STREAM_CAPTURE_UNSUPPORTED, call, "the stream is capturing");
}

static int check_waitable(const char *call, Event *event) {
    if (!event->capture) return check_unsafe(call);
    return spoil(*event->capture, CAPTURED_EVENT, call, "the event was recorded in a capture");
}

EXPORT int cuStreamCreate(Stream **stream, unsigned flags) {
    ENTER();
    *stream = new_stream(!(flags & 1));
    return SUCCESS;
}

EXPORT int cuStreamDestroy_v2(Stream *handle) {
    ENTER_STREAM(handle);
    if (is_default(handle) || stream->capture)
        return misuse(INVALID_HANDLE, __func__, "the stream is the default one, or is capturing");
    stream->is_destroyed = true;
    stream->has_work.notify_one();
    return SUCCESS;
}

EXPORT int cuStreamSynchronize(Stream *handle) {
    ENTER_STREAM(handle);
    TRY(check_waitable(__func__, stream));
    return wait_for(guard, {stream->end()});
}

EXPORT int cuStreamQuery(Stream *handle) {
    ENTER_STREAM(handle);
    TRY(check_waitable(__func__, stream));
    return is_reached(stream->end()) ? SUCCESS : NOT_READY;
}

EXPORT int cuCtxSynchronize() {
    ENTER();
    for (Stream *stream : streams)
        if (stream->context == current()) TRY(check_waitable(__func__, stream));
    return wait_for_device(guard);
}

EXPORT int cuLaunchHostFunc(Stream *handle, void (*function)(void *), void *data) {
    ENTER_STREAM(handle);
    return submit(__func__, stream, [=] { function(data); });
}

EXPORT int cuEventCreate(Event **event, unsigned) {
    ENTER();
    events.insert(*event = new Event);
    return SUCCESS;
}

EXPORT int cuEventDestroy_v2(Event *event) {
    ENTER();
    CHECK_EVENT(event);
    events.erase(event);
    delete event;
    return SUCCESS;
}

EXPORT int cuEventRecord(Event *event, Stream *handle) {
    ENTER_STREAM(handle);
    CHECK_EVENT(event);
    if (stream->capture) {
        *event = {{}, nullptr, stream->capture, stream->tails};
        return SUCCESS;
    }
    auto time_ns = std::make_shared<uint64_t>();
    TRY(submit(__func__, stream, [=] { *time_ns = monotonic_ns(); }));
    *event = {stream->end(), time_ns};
    return SUCCESS;
}

EXPORT int cuStreamWaitEvent(Stream *handle, Event *event, unsigned) {
    ENTER_STREAM(handle);
    CHECK_EVENT(event);
    if (!event->capture) {
        if (!event->mark.stream) return SUCCESS;
        if (!stream->capture) return submit(__func__, stream, nullptr, event->mark);
        return spoil(*stream->capture, STREAM_CAPTURE_ISOLATION, __func__,
                     "a capturing stream waits for an event from outside its capture");
    }
    if (event->capture->has_ended)
        return misuse(INVALID_VALUE, __func__, "the event belongs to a capture that has ended");
    if (is_default(handle))
        return spoil(*event->capture, STREAM_CAPTURE_IMPLICIT, __func__,
                     "the default stream cannot join a capture");
    if (stream->capture && stream->capture != event->capture)
        return spoil(*stream->capture, STREAM_CAPTURE_MERGE, __func__, "two captures would merge");
    stream->capture = event->capture;
    stream->tails.insert(event->tails.begin(), event->tails.end());
    return SUCCESS;
}

EXPORT int cuEventSynchronize(Event *event) {
    ENTER();
    CHECK_EVENT(event);
    TRY(check_waitable(__func__, event));
    return wait_for(guard, {event->mark});
}

EXPORT int cuEventQuery(Event *event) {
    ENTER();
    CHECK_EVENT(event);
    TRY(check_waitable(__func__, event));
    return is_reached(event->mark) ? SUCCESS : NOT_READY;
}

EXPORT int cuEventElapsedTime(float *milliseconds, Event *start, Event *end) {
    ENTER();
    CHECK_EVENT(start);
    CHECK_EVENT(end);
    if (!start->time_ns || !end->time_ns)
        return misuse(INVALID_HANDLE, __func__, "an event was not recorded outside a capture");
    if (!is_reached(start->mark) || !is_reached(end->mark)) return NOT_READY;
    *milliseconds = int64_t(*end->time_ns - *start->time_ns) / 1e6;
    return SUCCESS;
}
