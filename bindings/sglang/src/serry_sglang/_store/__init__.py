"""Makes HiCache's Mooncake backend safe for several models, and tells the store about prompts."""
