"""The errors that can occur between workers."""


class PeerError(RuntimeError):
    """This worker cannot continue because of a problem with the other workers."""


class WorkerLost(PeerError):
    """A worker that this worker needs is gone."""


class GroupBroken(WorkerLost):
    """Another worker of this one's group is gone, so this one leaves too. The other machines continue."""


class GivenUp(PeerError):
    """This worker was evicted, and the other workers continue without it."""


class WorkerFailed(PeerError):
    """Another worker's code has raised an error. The message contains its traceback."""


class RunEnded(PeerError):
    """The training ended before this worker could join it."""
