"""Mooncake's expert parallelism over serry.ep. As in Mooncake, this module also has the names of mooncake.pg.

Buffer and ElasticBuffer are the classes that programs use, and not Mooncake's native ones, which take raw pointers.
"""

from ._ep_session import size_hint as get_ep_buffer_size_hint  # noqa: F401
from .mooncake_elastic_buffer import ElasticBuffer  # noqa: F401
from .mooncake_ep_buffer import Buffer  # noqa: F401
from .pg import *  # noqa: F403

MAX_QP_COUNT = 256


class EventHandle:
    """An event of a stream. The exchange of a step has ended when its call or hook returns, so there is nothing to wait for."""

    def __init__(self, stream: int = 0) -> None:
        self.stream = stream

    def current_stream_wait(self, stream: int = 0) -> None:
        """Returns at once."""

    def synchronize(self) -> None:
        """Returns at once."""
