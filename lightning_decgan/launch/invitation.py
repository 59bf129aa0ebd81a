"""What `decgan run` and its workers share. It imports no torch, so that commands answer at once."""

from __future__ import annotations

import errno
import ipaddress
import os
import re
import socket
from dataclasses import dataclass

_SHORTEST_KEY = 16
# Python's `is_private` also counts loopback and documentation addresses, and not those of providers and Tailscale.
_PRIVATE = "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16", "fc00::/7", "fe80::/10"

GUIDE = "docs/machines.md"
"""The page about machines behind routers."""

MOST_WORKERS = 256
"""In one run. Each worker has a socket to every other one, and sends the others' heartbeats on."""

ONE_MACHINE = (
    "A script that counts its workers with torch.cuda.device_count(), or spawns them, sees only one machine. decgan run"
    " starts the workers itself: take their number from WORLD_SIZE, call the training function directly with RANK, and"
    " choose the GPU by LOCAL_RANK, all from the environment. docs/reference/programs.md shows the lines"
)
"""What to tell of a script that assumes one machine."""

HOW_TO_CONNECT = (
    "It must use Lightning's Trainer or Fabric, init_process_group and DistributedDataParallel, or a"
    f" lightning_decgan.Node. If it has these calls, it has not reached them. {ONE_MACHINE}"
)
"""What to tell of a script that trains alone."""

RUN_OPTIONS = ("pace", "max_mbit", "min_workers", "data", "lr_scale", "slow_momentum", "evaluate")
"""The settings of the strategy that `decgan run` has flags for, and that a machine takes over from the run."""

MACHINE_OPTIONS = ("group_devices", "site_weight", "shared_attributes", "own_attributes")
"""The settings that `decgan run` has flags for, and that a machine never takes from another."""


class WrongKey(ConnectionError):
    """The other end of a call has another key."""


@dataclass(frozen=True)
class Invitation:
    """An address of a run and its key, written `ADDRESS:PORT/KEY`.

    Example:
        >>> invitation = Invitation.parse("[2001:db8::5]:7117/some-key")
        >>> invitation.address, invitation.port, str(invitation)
        ('2001:db8::5', 7117, '[2001:db8::5]:7117/some-key')
    """

    address: str
    port: int
    key: str

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Read what `str` has written.

        Raises:
            ValueError: it is something else.
        """
        found = re.fullmatch(r"(?:\[([^\]/]+)\]|([^:/\[\]]+)):(\d{1,5})/(\S+)", text.strip())
        if found is None or not 0 < int(found[3]) < 65536:
            where = text.strip().partition("/")[0]  # what follows may be the key, which no log should hold
            raise ValueError(f"must be ADDRESS:PORT/KEY, such as 203.0.113.5:7117/KEY, found {where!r}")
        return cls(found[1] or found[2], int(found[3]), found[4])

    def __str__(self) -> str:
        address = f"[{self.address}]" if ":" in self.address else self.address
        return f"{address}:{self.port}/{self.key}"


def is_open_run() -> bool:
    """Whether `decgan run` has started this process."""
    return "DECGAN_INVITATIONS" in os.environ


def check_workers(workers: int) -> None:
    """Raise a ValueError if a run would have too many workers."""
    if workers > MOST_WORKERS:
        raise ValueError(f"a run may have at most {MOST_WORKERS} workers, found {workers}")


def explain_short_key(key: str) -> str:
    """A warning if a key that the user has chosen may be guessed; else nothing."""
    advice = f"take at least {_SHORTEST_KEY}, such as what `openssl rand -hex 12` prints"
    text = f"the key has {len(key)} characters, and whoever guesses it can run code on this machine: {advice}"
    return text * (len(key) < _SHORTEST_KEY)


def is_here(address: str) -> bool:
    """Whether an address is this machine's."""
    try:
        family, *_, place = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0]
        socket.create_server(place[:2], family=family).close()
    except UnicodeError:  # two dots in a row, say: nobody has such a name
        return False
    except socket.gaierror:  # Kubernetes may know a pod's name only half a minute after the pod has begun
        return address.partition(".")[0] == socket.gethostname().partition(".")[0]
    except OSError:
        return False
    return True


def is_private(address: str) -> bool:
    """Whether an address leads to its machine only from within one network, such as a home's.

    Example:
        >>> [is_private(each) for each in ("192.168.1.2", "fd00::2", "203.0.113.5", "127.0.0.1", "example.org")]
        [True, True, False, False, False]
    """
    try:
        return any(ipaddress.ip_address(address) in ipaddress.ip_network(network) for network in _PRIVATE)
    except ValueError:  # a name
        return False


def explain_private_address(address: str, port: int) -> str:
    """Who can reach a first machine at a private address, and how others can; for any other address, nothing."""
    return is_private(address) * (
        f"{address} is a private address: only machines in the same network can reach it. For others, the first machine"
        f" needs a tunnel through a server (ssh -N -R {port}:localhost:{port} SERVER, then --address SERVER), or all"
        f" need a VPN such as Tailscale or WireGuard (then --address with its address there). See {GUIDE}"
    )


def listen_to_all(port: int) -> socket.socket:
    """On every interface and for IPv4 and IPv6 alike: which of its addresses others use, a machine cannot know."""
    both = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else socket.AF_INET
    return socket.create_server(("", port), family=family, backlog=256, dualstack_ipv6=both)


def explain_failed_call(error: Exception, address: str, port: int, meets: bool = False, is_final: bool = True) -> str:
    """Return why a run cannot be reached, and what to do.

    A caller that `meets` is a worker that is started together with the others. Unless the failure `is_final`, the first
    machine may only be late, so there is no advice on tunnels.
    """
    text = _explain_error(error, address, port, meets)
    is_unreachable = is_final and isinstance(error, OSError) and not isinstance(error, WrongKey)
    if meets or not is_private(address) or not is_unreachable:
        return text
    if isinstance(error, TimeoutError) or getattr(error, "errno", 0) == errno.EHOSTUNREACH:
        text = f"{address}, port {port} does not answer; if it is in your network, open that TCP port in its firewall"
    # A refusal too may come from a machine of the caller's own network that has the same address.
    return f"{text}. {explain_private_address(address, port)}"


def _explain_error(error: Exception, address: str, port: int, meets: bool) -> str:
    where = f"{address}, port {port}"
    if isinstance(error, socket.gaierror):
        return (
            f"the name {address!r} is not known on this machine; if it stays so, give an IP address"
            + " as MASTER_ADDR" * meets
        )
    if isinstance(error, WrongKey):
        other = "it is the text behind the address in the line that the run printed, or DECGAN_KEY of the first machine"
        advice = "set DECGAN_KEY to the same text on every machine" if meets else other
        return f"whoever listens at {where} does not know this run's key; {advice}"
    if isinstance(error, ConnectionRefusedError):
        other = "the run has not begun there yet, or has ended, or a container or router does not pass the port on"
        advice = "start it there first, with the same port" if meets else other
        return f"nobody listens at {where}; {advice}"
    if isinstance(error, ConnectionResetError | EOFError):
        return (
            f"{where} has closed the connection; another program or another version of lightning_decgan may listen"
            " there, too many have called it, or a tunnel leads from there to a machine where the run has not begun"
        )
    if isinstance(error, TimeoutError) or getattr(error, "errno", 0) == errno.EHOSTUNREACH:  # so say some firewalls
        other = "" if meets else " To choose them, add --address ADDRESS and --port PORT on the first machine"
        return f"{where} does not answer; is it the right address, and is that TCP port open in its firewall?{other}"
    return f"{where}: {getattr(error, 'strerror', None) or error}"
