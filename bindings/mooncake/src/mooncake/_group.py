"""A process group as Mooncake's programs see it, over a group of serry's in its mode "continue"."""

import weakref
from datetime import timedelta

import serry
import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as c10d

from . import _overloads
from ._alone import Absent, Alone
from ._breaks import breakable
from ._options import MooncakeBackendOptions, from_environment

_LOST = (serry.RankLost, serry.SourceLost, Absent)  # who has, or wants, the data: the operation ends all the same
_UNLIMITED = timedelta(0)


def bits(ranks) -> int:
    return sum(1 << r for r in set(ranks))


def ranks(bits: int) -> list[int]:
    return [r for r in range(bits.bit_length()) if bits >> r & 1]


class Work(dist.Work):
    """An operation. It never fails because somebody was lost: lost says who was active when it was issued and did not take part."""

    def __init__(self, group, work, source, local, room):
        super().__init__()
        self.group, self._work, self._source, self._local, self._room = group, work, source, local, room
        self._before = group.active | group.unreported
        self._lost = None

    def wait(self, timeout=_UNLIMITED):
        if self._lost is None:
            try:
                if self._work:
                    self._work.wait(timeout) if timeout else self._work.wait()
            except _LOST:
                self.end(missed=True)
            else:
                self.end()
        return True

    def end(self, missed=False):
        """The operation is over; missed: for want of the rank that it needed."""
        group, work = self.group, self._work
        self._lost = 0
        if missed:
            self._lost = 1 << self._source
            group.unsynced = True
            if not self._local:
                group.unreported &= ~self._lost
                group.lose(self._lost)
            else:
                group.notice(self._lost)
        elif work and not self._local:
            took_part = group.learn(work)
            if absent := self._before & ~took_part:
                group.unreported &= ~absent
                self._lost = absent & ~group.deactivated()
            group.unsynced |= self._lost != 0
            if self._room is not None and took_part >> self._room:
                raise ValueError(f"the tensors have room for {self._room} ranks, but group rank {took_part.bit_length() - 1} is active: "
                                 "size them with torch.distributed.get_world_size(group)")

    def lost(self) -> int:
        """The ranks that it lost, as bits; 0 as long as it goes on."""
        if self._lost is None and self.is_completed():
            self.wait()
        return self._lost or 0

    def is_completed(self):
        return self._lost is not None or not self._work or self._work.is_completed()

    def get_future(self):
        if self._work:
            return self._work.get_future()
        future = torch.futures.Future()
        future.set_result(None)
        return future


class Backend:
    """What a group gives torch as its backend: the present one, except that it does not coalesce.

    torch coalesces through the C++ part of a group, which has no backend here. Without coalescing, batch_isend_irecv returns a Work for
    each message, as it does with Mooncake.
    """

    supports_coalescing = False

    def __init__(self, group):
        self.group = group

    @property
    def wrapped_pg(self):
        return self.group.backend

    def __getattr__(self, name):
        return getattr(self.wrapped_pg, name)


class Group(dist.ProcessGroup):
    """A process group with slots for capacity ranks. Its size is that of the highest active one, plus 1.

    active changes only inside calls of this process. With the results of collectives it changes on all ranks at the same place of their
    program. One rank may learn of a departure earlier, from a message or a query; the next collective still reports it on every rank.
    """

    def __init__(self, opts, options: MooncakeBackendOptions | None, device: str):
        super().__init__(opts.group_rank, opts.group_size)
        options = options or from_environment()
        if not isinstance(options, MooncakeBackendOptions):
            raise TypeError(f"pg_options must be a mooncake.pg.MooncakeBackendOptions, not {type(options).__name__}")
        self.capacity = options._capacity or opts.group_size
        if self.capacity < opts.group_size:
            raise ValueError(f"max_group_size is {self.capacity}, but the group starts with {opts.group_size} ranks")
        self.mirror = options._active_ranks
        if self.mirror is None:
            self.mirror = torch.zeros(self.capacity, dtype=torch.int32, device=device if device == "cpu" or torch.cuda.is_available() else "cpu")
        elif self.mirror.numel() < self.capacity:
            raise ValueError(f"active_ranks has {self.mirror.numel()} elements, but max_group_size is {self.capacity}")
        self.opts, self.device, self.me = opts, torch.device(device), 1 << opts.group_rank
        self.extension, self.manual = options._extension, not options._auto_deactivate
        self.active = self.epoch = 0
        self.agreed = 0, 0  # the epoch of the newest collective that was waited for, and the ranks that took part
        self.watchers = weakref.WeakSet()  # their members_changed follows each change of agreed and of gone()
        self.departed = 0  # ranks known to be gone, which the result of an older collective must not bring back
        self.unreported = 0  # those of them that were lost, and that no collective has reported yet
        self.unsynced = False  # somebody was lost, and sync_after_failure has not been called since
        self._name = self._desc = ""
        self.backend = Alone(opts.group_rank, opts.group_size)
        self.joined = False
        self.show(self.me)

    # ---- who is active ----

    def tensor(self, ranks: int) -> torch.Tensor:
        """int32 [capacity], 1 for these ranks."""
        return torch.tensor([ranks >> r & 1 for r in range(self.capacity)], dtype=torch.int32)

    def show(self, active: int):
        """active are the ranks from now on, in the caller's tensor too."""
        if active != self.active:
            self.active = active
            self.mirror[:self.capacity].copy_(self.tensor(active))
        self.tell_watchers()

    def tell_watchers(self):
        for watcher in list(self.watchers):
            watcher.members_changed()

    def learn(self, work) -> int:
        """Takes over what an operation says of its group, and returns who took part."""
        took_part = work.active
        if (work.epoch, took_part) > self.agreed:
            self.agreed = work.epoch, took_part
            self.tell_watchers()
        if work.epoch > self.epoch:
            self.view(work.epoch, took_part)
        return took_part

    def view(self, epoch: int, active: int):
        """Takes over a view that all ranks have in the same place of their program."""
        self.epoch = epoch
        if lost := self.active & ~active:
            self.unsynced = True
            self.noted(lost)
        self.show((active | self.active if self.manual else active) & ~self.departed)

    def noted(self, lost: int):
        """These ranks are lost."""

    def lose(self, lost: int):
        self.noted(lost)
        if self.joined and not self.manual:
            self.show(self.active & ~lost)

    def notice(self, absent: int):
        """Shows that ranks are gone, when this rank has learned it outside a collective."""

    def deactivated(self) -> int:
        """Returns the ranks that have deactivated themselves, and removes them from the active ones."""
        return 0

    def gone(self) -> int:
        """Returns the ranks that the mask lacks because they are lost or have left."""
        return ~self.active

    def size(self):
        return self.active.bit_length() if self.joined else self.opts.group_size

    # ---- operations ----

    def _issue(self, call, *args, source=None, local=False, room=None):
        try:
            return Work(self, call(*args), source, local, room)
        except _LOST:
            work = Work(self, None, source, local, room)
            work.end(missed=True)
            return work

    def _parts(self, parts, like):
        """A part for each slot of the group below: the caller has none for lost ranks behind the last active one."""
        missing = self.backend.ranks - len(parts)
        return (parts, None) if missing <= 0 else ([*parts, *(torch.zeros_like(like) for _ in range(missing))], len(parts))

    @breakable
    @_overloads.also(_overloads.allreduce)
    def allreduce(self, tensors, opts=None):
        return self._issue(self.backend.allreduce, tensors, opts or c10d.AllreduceOptions())

    @breakable
    def allreduce_coalesced(self, tensors, opts=None):
        return self._issue(self.backend.allreduce_coalesced, tensors, opts or c10d.AllreduceCoalescedOptions())

    @breakable
    @_overloads.also(_overloads.reduce)
    def reduce(self, tensors, opts):
        return self._issue(self.backend.reduce, tensors, opts, source=opts.rootRank)

    @breakable
    @_overloads.also(_overloads.broadcast)
    def broadcast(self, tensors, opts):
        return self._issue(self.backend.broadcast, tensors, opts, source=opts.rootRank)

    @_overloads.also(_overloads.barrier)
    def barrier(self, opts=None):
        return self._issue(self.backend.barrier, opts or c10d.BarrierOptions())

    @breakable
    @_overloads.also(_overloads.allgather)
    def allgather(self, outputs, inputs, opts=None):
        parts, room = self._parts(outputs[0], inputs[0])
        return self._issue(self.backend.allgather, [parts], inputs, opts or c10d.AllgatherOptions(), room=room)

    @breakable
    def all_gather_single(self, output, input, opts=None):
        opts = opts or c10d.AllgatherOptions()
        if input.numel() and output.numel() < self.backend.ranks * input.numel():
            return self.allgather([list(output.view(-1).split(input.numel()))], [input.reshape(-1)], opts)
        return self._issue(self.backend._allgather_base, output, input, opts)

    @breakable
    @_overloads.also(_overloads.gather)
    def gather(self, outputs, inputs, opts):
        room = None
        if outputs:
            parts, room = self._parts(outputs[0], inputs[0])
            outputs = [parts]
        return self._issue(self.backend.gather, outputs, inputs, opts, source=opts.rootRank, room=room)

    @breakable
    def gather_single(self, output, input, opts):
        is_root = opts.rootRank == self.opts.group_rank
        return self.gather([list(output.view(-1).split(input.numel()))] if is_root else [], [input.reshape(-1)], opts)

    @breakable
    @_overloads.also(_overloads.scatter)
    def scatter(self, outputs, inputs, opts):
        room = None
        if inputs:
            parts, room = self._parts(inputs[0], outputs[0])
            inputs = [parts]
        return self._issue(self.backend.scatter, outputs, inputs, opts, source=opts.rootRank, room=room)

    @breakable
    @_overloads.also(_overloads.reduce_scatter)
    def reduce_scatter(self, outputs, inputs, opts=None):
        parts, room = self._parts(inputs[0], outputs[0])
        return self._issue(self.backend.reduce_scatter, outputs, [parts], opts or c10d.ReduceScatterOptions(), room=room)

    @breakable
    def reduce_scatter_single(self, output, input, opts=None):
        opts = opts or c10d.ReduceScatterOptions()
        if output.numel() and input.numel() < self.backend.ranks * output.numel():
            return self.reduce_scatter([output.view(-1)], [list(input.reshape(-1).split(output.numel()))], opts)
        return self._issue(self.backend._reduce_scatter_base, output, input, opts)

    @breakable
    @_overloads.also(_overloads.alltoall)
    def alltoall(self, outputs, inputs, opts=None):
        (outputs, room), (inputs, _) = self._parts(outputs, outputs[0]), self._parts(inputs, inputs[0])
        return self._issue(self.backend.alltoall, outputs, inputs, opts or c10d.AllToAllOptions(), room=room)

    @breakable
    @_overloads.also(_overloads.all_to_all_single)
    def all_to_all_single(self, output, input, output_splits, input_splits, opts=None):
        opts = opts or c10d.AllToAllOptions()
        if self.size() < self.backend.ranks:
            parts = (list(t.split(sizes) if sizes else t.chunk(self.size())) for t, sizes in ((output, output_splits), (input, input_splits)))
            return self.alltoall(*parts, opts)
        return self._issue(self.backend.alltoall_base, output, input, output_splits, input_splits, opts)

    # Functional collectives call these two. Collectives end in order, so the Work of the last one stands for all.

    def allgather_into_tensor_coalesced(self, outputs, inputs, opts=None):
        return [self.all_gather_single(*pair, opts) for pair in zip(outputs, inputs, strict=True)][-1]

    def reduce_scatter_tensor_coalesced(self, outputs, inputs, opts=None):
        return [self.reduce_scatter_single(*pair, opts) for pair in zip(outputs, inputs, strict=True)][-1]

    def send(self, tensors, rank, tag):
        return self._issue(self.backend.send, tensors, rank, tag, source=rank, local=True)

    def recv(self, tensors, rank, tag):
        return self._issue(self.backend.recv, tensors, rank, tag, source=rank, local=True)

    # The names that other versions of torch call them by.
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    gather_into_tensor = gather_single
    alltoall_base = all_to_all_single
    all_gather_single_coalesced = allgather_into_tensor_coalesced
    reduce_scatter_single_coalesced = reduce_scatter_tensor_coalesced

    # ---- what torch asks of a group ----

    def getSize(self):
        return self.size()

    def getBackendName(self):
        return "mooncake-cpu" if self.device.type == "cpu" else "mooncake"

    name = getBackendName

    @property
    def _device_types(self):
        # Between naming a new group and registering it, torch 2.15 and later attach the flight recorder if the group has a device.
        # That fails without a backend in the group's C++ part.
        if self._name:
            try:
                dist.get_backend(self)
            except ValueError:
                return []
        return [self.device]

    def _get_backend(self, device):
        return Backend(self)

    get_backend = _get_backend

    def setGroupName(self, name):
        self._name = name

    def getGroupName(self):
        return self._name

    def setGroupDesc(self, desc):
        self._desc = desc

    def getGroupDesc(self):
        return self._desc

    def set_timeout(self, timeout: timedelta) -> None:
        self.opts.timeout = timeout  # for the next join
        if self.joined:
            self.backend.set_timeout(timeout)

    def shutdown(self):
        self.backend.shutdown()

    def abort(self):
        self.backend.abort()
