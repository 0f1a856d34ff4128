// Captures, the graphs that they make, and the user objects that those keep.

static auto &graphs = forever<std::set<Graph *>>();
static auto &executables = forever<std::set<Graph *>>();
// One entry for each reference that a caller owns.
static auto &user_objects = forever<std::multimap<void *, std::shared_ptr<void>>>();

// Runs the nodes in one of the orders that their dependencies allow.
static void replay(const std::vector<Node> &nodes) {
    std::vector<size_t> ready, missing(nodes.size());
    std::vector<std::vector<size_t>> followers(nodes.size());
    for (size_t node = 0; node < nodes.size(); node++) {
        missing[node] = nodes[node].after.size();
        if (!missing[node]) ready.push_back(node);
        for (size_t earlier : nodes[node].after) followers[earlier].push_back(node);
    }
    while (!ready.empty() && !current()->sticky_error) {
        std::swap(ready.back(), ready[random_below(ready.size())]);
        size_t node = ready.back();
        ready.pop_back();
        nodes[node].work();
        for (size_t later : followers[node])
            if (!--missing[later]) ready.push_back(later);
    }
}

static bool is_joined(const std::vector<Node> &nodes, std::set<size_t> before_end) {
    for (size_t node = nodes.size(); node-- > 0;) {
        if (!before_end.contains(node)) return false;
        before_end.insert(nodes[node].after.begin(), nodes[node].after.end());
    }
    return true;
}

EXPORT int cuThreadExchangeStreamCaptureMode(int *mode) {
    TRY(enter_driver(__func__));
    if (*mode < GLOBAL || *mode > RELAXED) return misuse(INVALID_VALUE, __func__, "unknown mode");
    std::swap(*mode, capture_mode);
    return SUCCESS;
}

// It does not give the dependencies.
EXPORT int cuStreamGetCaptureInfo_v2(Stream *handle, int *status, uint64_t *id, Graph **graph,
                                     void *, void *) {
    ENTER_STREAM(handle);
    *status = stream->capture ? 1 + stream->capture->is_spoiled : 0;
    if (id && *status == 1) *id = stream->capture->id;
    if (graph && *status == 1) *graph = stream->capture->graph;
    return SUCCESS;
}

EXPORT int cuStreamIsCapturing(Stream *handle, int *status) {
    return cuStreamGetCaptureInfo_v2(handle, status, nullptr, nullptr, nullptr, nullptr);
}

EXPORT int cuStreamBeginCapture_v2(Stream *handle, int mode) {
    ENTER_STREAM(handle);
    if (is_default(handle))
        return misuse(STREAM_CAPTURE_UNSUPPORTED, __func__, "the default stream cannot capture");
    if (stream->capture) return misuse(ILLEGAL_STATE, __func__, "the stream is capturing");
    static uint64_t last_id;
    auto thread = std::this_thread::get_id();
    auto *graph = new Graph{std::make_shared<Graph::Content>()};
    graphs.insert(graph);
    stream->capture = std::make_shared<Capture>(stream, mode, thread, ++last_id, graph);
    return SUCCESS;
}

EXPORT int cuStreamEndCapture(Stream *handle, Graph **graph) {
    ENTER_STREAM(handle);
    *graph = nullptr;
    auto capture = stream->capture;
    if (!capture) return misuse(ILLEGAL_STATE, __func__, "the stream is not capturing");
    if (capture->origin != stream)
        return spoil(*capture, STREAM_CAPTURE_UNMATCHED, __func__, "another stream began it");
    if (capture->mode != RELAXED && capture->thread != std::this_thread::get_id())
        return spoil(*capture, STREAM_CAPTURE_WRONG_THREAD, __func__, "another thread began it");
    bool joined = is_joined(capture->graph->content->nodes, stream->tails);
    capture->has_ended = true;
    for (Stream *member : streams) {
        if (member->capture != capture) continue;
        member->capture = nullptr;
        member->tails.clear();
    }
    if (joined && !capture->is_spoiled) {
        *graph = capture->graph;
        return SUCCESS;
    }
    graphs.erase(capture->graph);
    delete capture->graph;
    if (capture->is_spoiled) return STREAM_CAPTURE_INVALIDATED;
    return misuse(STREAM_CAPTURE_UNJOINED, __func__, "a forked stream has not joined");
}

EXPORT int cuGraphCreate(Graph **graph, unsigned) {
    ENTER();
    graphs.insert(*graph = new Graph{std::make_shared<Graph::Content>()});
    return SUCCESS;
}

EXPORT int cuGraphInstantiateWithFlags(Graph **executable, Graph *graph, unsigned long long) {
    ENTER();
    if (!graphs.contains(graph)) return misuse(INVALID_VALUE, __func__, "this is no graph");
    executables.insert(*executable = new Graph{graph->content});
    return SUCCESS;
}

EXPORT int cuGraphLaunch(Graph *executable, Stream *handle) {
    ENTER_STREAM(handle);
    if (!executables.contains(executable))
        return misuse(INVALID_VALUE, __func__, "this is no executable graph");
    TRY(stream->capture ? check_waitable(__func__, stream) : SUCCESS);
    counts.graph_launches++;
    // Launches of one executable never overlap, even on two streams.
    auto work = [content = executable->content] { replay(content->nodes); };
    TRY(submit(__func__, stream, work, executable->last_launch));
    executable->last_launch = stream->end();
    return SUCCESS;
}

EXPORT int cuGraphDestroy(Graph *graph) {
    ENTER();
    if (!graphs.erase(graph)) return misuse(INVALID_VALUE, __func__, "this is no graph");
    delete graph;
    return SUCCESS;
}

EXPORT int cuGraphExecDestroy(Graph *executable) {
    ENTER();
    if (!executables.erase(executable))
        return misuse(INVALID_VALUE, __func__, "this is no executable graph");
    delete executable;
    return SUCCESS;
}

// As with the real driver, the destructor runs later, on a thread that may not call the driver.
EXPORT int cuUserObjectCreate(void **handle, void *data, void (*destroy)(void *), unsigned count,
                              unsigned flags) {
    ENTER();
    if (!count || flags != 1) return misuse(INVALID_VALUE, __func__, "wrong count or flags");
    std::shared_ptr<void> object(new char, [=](char *own) {
        delete own;
        std::thread([=] {
            is_stream_thread = true;
            destroy(data);
        }).detach();
    });
    while (count--) user_objects.emplace(*handle = object.get(), object);
    return SUCCESS;
}

EXPORT int cuUserObjectRelease(void *handle, unsigned count) {
    ENTER();
    if (user_objects.count(handle) < count)
        return misuse(INVALID_VALUE, __func__, "the caller does not own these references");
    while (count--) user_objects.erase(user_objects.find(handle));
    return SUCCESS;
}

EXPORT int cuGraphRetainUserObject(Graph *graph, void *handle, unsigned count, unsigned flags) {
    {
        ENTER();
        auto found = user_objects.find(handle);
        if (!graphs.contains(graph) || found == user_objects.end())
            return misuse(INVALID_VALUE, __func__, "this is no graph, or no user object");
        graph->content->user_objects.push_back(found->second);
    }
    bool moves = flags & 1;
    return moves ? cuUserObjectRelease(handle, count) : SUCCESS;
}
