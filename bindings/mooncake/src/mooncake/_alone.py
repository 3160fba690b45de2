"""The operations of a group whose only active member is this process: a newcomer warms up with them until it joins.

They have the names and arguments of a c10d Backend, and the result that a group gives whose other ranks are lost: their places are zero.
Nothing is sent. What another rank would have to give raises Absent, and changes nothing.
"""


class Absent(Exception):
    """The rank that has the data is not there."""


def _copy(outputs, inputs):
    """Into each of the outputs, the input that has its place; zero where there is none."""
    for i, output in enumerate(outputs):
        if i in inputs:
            output.copy_(inputs[i])
        else:
            output.zero_()


class Alone:
    """Rank of size ranks, and the only one that is active."""

    supports_splitting = False

    def __init__(self, rank, size):
        self._rank, self.ranks = rank, size

    def _needs(self, rank):
        if rank != self._rank:
            raise Absent

    def allreduce(self, tensors, opts=None):
        pass

    allreduce_coalesced = reduce = allreduce

    def barrier(self, opts=None):
        pass

    def broadcast(self, tensors, opts):
        self._needs(opts.rootRank)

    def allgather(self, outputs, inputs, opts=None):
        _copy(outputs[0], {self._rank: inputs[0]})

    def _allgather_base(self, output, input, opts=None):
        _copy(output.view(-1).chunk(self.ranks), {self._rank: input.view(-1)})

    def gather(self, outputs, inputs, opts):
        if opts.rootRank == self._rank:
            self.allgather(outputs, inputs)

    def scatter(self, outputs, inputs, opts):
        self._needs(opts.rootRank)
        outputs[0].copy_(inputs[0][self._rank])

    def reduce_scatter(self, outputs, inputs, opts=None):
        outputs[0].copy_(inputs[0][self._rank])

    def _reduce_scatter_base(self, output, input, opts=None):
        output.view(-1).copy_(input.view(-1).chunk(self.ranks)[self._rank])

    def alltoall(self, outputs, inputs, opts=None):
        _copy(outputs, {self._rank: inputs[self._rank]})

    def alltoall_base(self, output, input, output_splits, input_splits, opts=None):
        parts = (t.split(sizes) if sizes else t.chunk(self.ranks) for t, sizes in ((output, output_splits), (input, input_splits)))
        self.alltoall(*parts)

    def send(self, tensors, rank, tag):
        raise Absent

    recv = send

    def shutdown(self):
        pass

    abort = shutdown
