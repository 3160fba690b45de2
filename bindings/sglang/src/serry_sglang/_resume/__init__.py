"""Lets serry proxy resume a stream on another instance, as SGLang resumes a retracted request.

The tokenizer manager reports each chunk that it gives to a route. After a failure, the proxy sends the same request to another instance,
with those chunks. There they pass through the route again, which rebuilds the state of the parsers, while the scheduler prefills their
tokens as the request's output. Nothing here depends on expert parallelism or on the device.
"""
