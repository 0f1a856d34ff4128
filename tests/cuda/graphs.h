// Captures, and the graphs that they make.

// Serves as a graph and as its executable form.
struct Graph {
    std::shared_ptr<const std::vector<Node>> nodes;
    Mark last_launch;
};
static auto &graphs = forever<std::set<Graph *>>();
static auto &executables = forever<std::set<Graph *>>();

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

EXPORT int cuStreamIsCapturing(Stream *handle, int *status) {
    ENTER_STREAM(handle);
    *status = stream->capture ? 1 + stream->capture->is_spoiled : 0;
    return SUCCESS;
}

// It gives neither the graph nor the dependencies.
EXPORT int cuStreamGetCaptureInfo_v2(Stream *handle, int *status, uint64_t *id, void *, void *,
                                     void *) {
    TRY(cuStreamIsCapturing(handle, status));
    ENTER_STREAM(handle);
    if (id && stream->capture) *id = stream->capture->id;
    return SUCCESS;
}

EXPORT int cuStreamBeginCapture_v2(Stream *handle, int mode) {
    ENTER_STREAM(handle);
    if (is_default(handle))
        return misuse(STREAM_CAPTURE_UNSUPPORTED, __func__, "the default stream cannot capture");
    if (stream->capture) return misuse(ILLEGAL_STATE, __func__, "the stream is capturing");
    static uint64_t last_id;
    auto thread = std::this_thread::get_id();
    stream->capture = std::make_shared<Capture>(stream, mode, thread, ++last_id);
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
    bool joined = is_joined(capture->nodes, stream->tails);
    capture->has_ended = true;
    for (Stream *member : streams) {
        if (member->capture != capture) continue;
        member->capture = nullptr;
        member->tails.clear();
    }
    if (capture->is_spoiled) return STREAM_CAPTURE_INVALIDATED;
    if (!joined) return misuse(STREAM_CAPTURE_UNJOINED, __func__, "a forked stream has not joined");
    *graph = new Graph{std::make_shared<std::vector<Node>>(std::move(capture->nodes))};
    graphs.insert(*graph);
    return SUCCESS;
}

EXPORT int cuGraphInstantiateWithFlags(Graph **executable, Graph *graph, unsigned long long) {
    ENTER();
    if (!graphs.contains(graph)) return misuse(INVALID_VALUE, __func__, "this is no graph");
    executables.insert(*executable = new Graph{graph->nodes});
    return SUCCESS;
}

EXPORT int cuGraphLaunch(Graph *executable, Stream *handle) {
    ENTER_STREAM(handle);
    if (!executables.contains(executable))
        return misuse(INVALID_VALUE, __func__, "this is no executable graph");
    TRY(stream->capture ? check_waitable(__func__, stream) : SUCCESS);
    counts.graph_launches++;
    // Launches of one executable never overlap, even on two streams.
    auto work = [nodes = executable->nodes] { replay(*nodes); };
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
