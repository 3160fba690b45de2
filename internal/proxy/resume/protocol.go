package resume

// The protocol between the proxy and the engines' plugins has these headers, stream comments and fields:
//
//   - X-Serry-Resume in an answer: 1, the protocol's version, for /health and for requests with this header.
//   - X-Serry-Resume in a request: record, or replay for a continuation. If the engine aborts such a request that
//     is not streamed, the answer is 503 with the code request_aborted.
//   - The same with the suffix -whole: The plugin wraps an answer that is not streamed in a stream. See whole.go.
//   - X-Request-Id-Serry in a request through a router: The value of X-Serry-Resume, under a prefix that SMG forwards. X-Serry-Resume
//     wins over it. The answer then names its server in X-Serry-Instance.
//   - X-Serry-Notes: state, in a request and its answer, if both sides know that comment, and for /health. Release
//     0.2.0 does not.
//   - X-Request-Id-Serry-Heartbeat in a streamed request: The seconds between two comments ": serry-heartbeat STALLED".
//     The first of those promises the others. STALLED is the seconds for which the engine has been stuck or the
//     request has waited for KV blocks, or "?". Release 0.4.0 has no heartbeats.
//   - record-whole, replay-whole as X-Serry-Resume, with "stream": true in the body: The client wants no stream. The
//     plugin sets that field to false, and answers with its comments, one event of the form
//     {"serry_whole":{"status":200,"headers":{...}},"body":JSON} and [DONE]. "text" takes the place of "body" for one
//     that is not a line of JSON. An error from before the first comment may come as it is. Release 0.4.0 refuses these
//     values with status 400, without running the request.
//   - X-Serry-Whole: 1, for /health and in the answer to such a request. Through a router, any answer announces it
//     with a last word "whole" in X-Serry-Instance.
//   - serry_answer in an error event: The engine's own error response, if the plugin had already begun the stream.
//   - X-Serry-Report in a health check: 1: the plugin answers without waiting for the scheduler, and with status
//     200 in a pause or a drain.
//   - X-Serry-State, X-Serry-Stalled, X-Serry-Store in its answer: paused or draining; the seconds for which the
//     engine has been stuck; vLLM's digest of the store and the model. Release 0.3.0 has only the last two, and
//     only for vLLM.
//   - X-Serry-Model, X-Serry-Decoders in its answer: Digests of the configuration and the checkpoint; an inner
//     proxy's ready instances.
//   - X-Serry-Off in its answer: The plugin's features that are off.
//   - X-Serry-Weights: A digest of the weights' version: in that answer, in the answer of vLLM's prefiller, and in
//     the request for its decoder.
//   - X-Serry-Crashes between proxies: In a request, its crashes so far. In an inner proxy's answer, those that it
//     has added.
//   - ": serry state JSON": What the next instance must match or restore. The last one counts. Only the plugin
//     reads JSON.
//   - ": serry chunk COUNT JSON": The next COUNT tokens of a choice, before their events. Only the plugin reads
//     JSON.
//   - ": serry obstacle REASON", ": serry refused REASON", ": serry aborted [REASON]": No other instance could
//     continue the stream; this one cannot; the engine has aborted it.
//   - serry_resume in a continuation: {"chunks": [JSON, ...], "items": [...], "state": JSON, "any_weights": false,
//     "less_room": false}. The items are the ids under which a response is stored. vLLM's prefiller gets no chunks.
