"""How the ranks of a buffer agree on steps in kernels, and what a buffer does with its lanes."""

from __future__ import annotations

import contextlib
from collections.abc import Set
from typing import Any

import torch
from torch.distributed import DistBackendError

from .. import _graphs
from . import _abi, _lanes
from ._channel import Channel
from ._lanes import Lanes, Link


class LaneSetup:
    """The part of a buffer that concerns its lanes. Without them, its methods do nothing."""

    _channel: Channel
    _only_on: torch.device | None
    on_failure: Any
    rank: int
    group_size: int
    num_rdma_bytes: int

    _lanes: Lanes | None = None
    """The buffer's own lanes, on which its low-latency steps run."""
    _lane_bytes = 0
    """The size of the lanes with which all ranks have a link, or 0."""
    _routes_by_mask = False
    """The active_ranks of each dispatch select its ranks."""
    _masked: Set[int] = frozenset()
    """The ranks that the program has masked."""

    def _against_lanes(self) -> str | None:
        settings = self._channel.settings
        if self.on_failure != "drop":
            return f'on_failure is "{self.on_failure}", but must be "drop", which enable_shrink=True selects'
        if self._channel.derive is not None:
            return "a Repair places the experts"
        if settings.placement is not None or settings.replicas > 1:
            return "the buffer has replicas or a placement"
        return None

    def _offer_lanes(self) -> Lanes | None:
        """Returns the lanes that this rank would like to link with the others'."""
        if (why := self._against_lanes()) is None:
            self._lanes = _lanes.offer(self.rank, self.group_size, int(self.num_rdma_bytes or 0), self, self._only_on)
        elif _lanes.wanted():
            _lanes.warn(why)
        return self._lanes

    def _link(self, lanes: Lanes | None) -> None:
        """Links the lanes with those of the other ranks. Without lanes, it leaves their link, and raises."""
        self._channel.link = link = Link(lanes, self._channel.backend, (1 << self.group_size) - 1)
        if lanes is not None:
            lanes.route(link, self._routes_by_mask)
            lanes.steps.group = self._channel.group

    def _agree_on_lanes(self, lanes: Lanes | None, experts: int) -> None:
        """Is the first comparison of the ranks' settings. It carries the offer, so that this costs no further step."""
        if not self._channel.empty_step(experts).abandon(f"it is making a buffer {'with' if lanes else 'without'} steps in kernels"):
            self._withdraw(lanes)
            return
        if lanes is None:
            return
        self._link(lanes)
        if lanes.form():
            self._lane_bytes = lanes.size
        else:
            self._channel.unlink()
            self._close_lanes()

    def _inherit_lanes(self, lanes: Lanes | None, size: int) -> None:
        """Joins the link of the other ranks, whose lanes have a size. Their graphs cannot fall back, so this rank must fit."""
        if not size:
            self._withdraw(lanes)
            return
        with contextlib.suppress(DistBackendError):  # without lanes, it only leaves the link
            self._link(lanes)
        link = self._channel.link
        if lanes is None or link is None:
            raise ValueError(f"the other ranks run steps in kernels, but {_lanes.VARIABLE} is off here, or a warning has said why not")
        if link.spans_hosts or lanes.size != size:
            raise ValueError(f"the other ranks run steps in kernels, which needs their host and their buffer size of {size} bytes")
        lanes.map_members(link)
        self._lane_bytes = size

    def _withdraw(self, lanes: Lanes | None) -> None:
        if lanes is not None:
            _lanes.warn("another rank has warned that it cannot use it, or has it off and gives no warning")
            self._close_lanes()

    def _close_lanes(self) -> None:
        lanes, self._lanes = self._lanes, None
        if lanes is not None:
            lanes.close()

    def _readmit(self) -> None:
        """Runs before a replayed dispatch on the host's path, for a subclass that lets late ranks return."""

    def _agreed_ranks(self) -> tuple[int, int]:
        """Returns the epoch of the newest dispatch, combine or join, and its ranks as bits. They are equal on all survivors."""
        info, link = self._channel.info(), self._channel.link
        newest = info.agreed_epoch, _abi.mask(info.agreed)
        return newest if link is None else link.newest(*newest)

    def _publish_mask(self) -> None:
        if self._lanes is not None:
            self._lanes.set_masked(sum(1 << rank for rank in self._masked), ~self._agreed_ranks()[1])

    def _query_lanes(self, mask: torch.Tensor) -> bool:
        """Queues the query of the mask, if the buffer has lanes for its ranks."""
        if self._lanes is None or self._lanes.ranks != self.group_size:
            return False
        self._publish_mask()
        self._lanes.query(mask)
        return True

    def _refuse_if_captured(self, what: str) -> None:
        if self._lanes is not None and self._lanes.captured:
            raise ValueError(f"{what} cannot follow the capture of steps in kernels, which would not notice it: turn {_lanes.VARIABLE} off")

    def _synchronize_lanes(self) -> None:
        """Waits for the GPU. If the lanes have stopped, it resets them and raises their error."""
        if self._lanes is None:
            return
        self._lanes.steps.finish_all()
        self._lanes.drain()
        try:
            self._lanes.check()
        except Exception:
            self._lanes.reset()
            raise

    def _is_plain(self) -> bool:
        """Reports whether a dispatch on the buffer's lanes needs no preparation and no warning."""
        return self._channel.link is not None and self._against_lanes() is None

    def _tries(self, lanes: Lanes) -> bool:
        """Reports whether a dispatch should try the buffer's lanes."""
        if why := self._against_lanes():
            _lanes.warn(why)
            return False
        if self._channel.link is None or self._channel.backend.ranks != self.group_size:
            lanes.check()
            return False
        return True

    def _lanes_agreed(self) -> bool:
        """Reports whether the ranks can have a session. Otherwise they fall back for good. A capture waits for no rank."""
        assert self._lanes is not None
        self._lanes.check()
        if _graphs.thread_is_capturing() or self._lanes.form():
            return True
        self._unlink()
        self._bequeath()
        return False

    def _unlink(self) -> None:
        """Falls back for good. A graph that was captured before masks all ranks."""
        if self._lanes is not None:
            self._lanes.reset()
        self._channel.unlink()
        self._lane_bytes = 0

    def _bequeath(self) -> None:
        raise NotImplementedError
