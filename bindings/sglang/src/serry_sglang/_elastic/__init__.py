"""Makes SGLang's elastic expert parallelism safe.

Every request of a lost rank ends with status 503, so that serry proxy or the client can send it elsewhere. Every slot for an expert
holds the weights that SGLang's placement says it does. Only the lookups of a decoder have an effect without --elastic-ep-backend.
"""
