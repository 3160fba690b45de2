"""The command transfer_engine_bench: measures the throughput of mooncake.engine between an initiator and a target."""

from __future__ import annotations

import argparse
import ctypes
import json
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from .engine import Read, TransferEngine, Write

_IGNORED = (
    "device_name", "nic_priority_matrix", "nic_hint", "backend", "gpu_id", "neuron_core_stride", "neuron_device", "neuron_device_count",
    "neuron_fill_byte",
)  # fmt: skip
_IGNORED_SWITCHES = "auto_discovery", "noauto_discovery", "init_mem", "noinit_mem"
_BYTES_PER_UNIT = {
    prefix + suffix: size
    for power, prefix in enumerate("KMG", 1)
    for suffix, size in (("B", 1000**power), ("iB", 1024**power), ("b", 1000**power // 8))
}


def _positive(text: str) -> int:
    try:
        if (value := int(text, 16 if text.lower().startswith("0x") else 10)) > 0:
            return value
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"want a whole number above 0, got {text!r}")


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="transfer_engine_bench",
        description="Measure mooncake.engine. Start a target, then an initiator with the --segment_id that the target prints. "
        "Either may be Mooncake's own command. Flags take one dash or two.",
        epilog="Exit codes: 0 for success, 1 for a failure, 2 for a wrong command line.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--mode", choices=["initiator", "target"], default="initiator", help="a target serves until Ctrl-C or SIGTERM")
    add("--local_server_name", default=socket.gethostname(), help="the host, or with a metadata server the name, of this process")
    add("--metadata_server", default="P2PHANDSHAKE", help="P2PHANDSHAKE, an http:// URL or the addresses of an etcd")
    add("--segment_id", help="the name of the target")
    add("--operation", choices=["read", "write"], default="read", help="as the initiator sees it")
    add("--protocol", default="tcp", help="any other falls back to tcp; SERRY_LINKS=tcp also uses TCP within a host")
    add("--buffer_size", type=_positive, default=1 << 30, help="bytes to register")
    add("--batch_size", type=_positive, default=128, help="entries in a batch")
    add("--block_size", type=_positive, default=65536, help="bytes in an entry")
    add("--threads", type=_positive, default=12, help="threads that submit batches")
    add("--duration", type=_positive, default=10, help="seconds")
    add("--report_unit", choices=list(_BYTES_PER_UNIT), default="GB", help="per second")
    add("--report_precision", type=int, choices=range(16), default=2, metavar="N", help="decimal places")
    add("--json", action="store_true", help="print JSON instead of text")
    for name in _IGNORED:
        add(f"--{name}", help="ignored")
    for name in *_IGNORED_SWITCHES, "nouse_vram":
        add(f"--{name}", nargs="?", const="true", help="ignored")
    add("--use_vram", nargs="?", const="true", default="false", choices=["false", "0", "no"], help="only host memory is supported")
    args = parser.parse_args([f"-{a}" if a[:1] == "-" and a[1:3].isalpha() and len(a) > 2 else a for a in arguments])
    for name in *_IGNORED, *_IGNORED_SWITCHES:
        if getattr(args, name):
            print(f"{parser.prog}: warning: ignoring --{name}", file=sys.stderr)
    if args.use_vram == "true":
        parser.error("--use_vram: only host memory is supported")
    if args.mode == "initiator" and not args.segment_id:
        parser.error("an initiator needs the --segment_id that the target has printed")
    if args.mode == "initiator" and (needed := args.threads * args.batch_size * args.block_size) > args.buffer_size:
        parser.error(f"--threads x --batch_size x --block_size is {needed} bytes, which is more than --buffer_size")
    return args


def _serve(engine: TransferEngine, args: argparse.Namespace) -> None:
    name = args.local_server_name
    if args.metadata_server.upper() == "P2PHANDSHAKE":
        host = name.rpartition(":")[0] if name.count(":") == 1 or "]:" in name else name
        name = f"{host}:{engine.get_rpc_port()}"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        print(json.dumps({"segment_id": name}) if args.json else f"The target is ready: --segment_id={name}", flush=True)
        while True:
            time.sleep(1)  # a signal may be delivered to a thread of the library
    except KeyboardInterrupt:
        pass


def _measure(engine: TransferEngine, local: int, args: argparse.Namespace) -> None:
    remote = engine.get_first_buffer_address(args.segment_id)
    if not remote:
        sys.exit(f"transfer_engine_bench: found no buffer at {args.segment_id}; is a target running there?")
    stop = threading.Event()

    def submit(thread: int) -> int:
        offsets = [(i * args.threads + thread) * args.block_size for i in range(args.batch_size)]
        batch = [local + at for at in offsets], [remote + at for at in offsets], [args.block_size] * args.batch_size
        count = 0
        while not stop.is_set():
            if engine.batch_transfer_sync(args.segment_id, *batch, Write if args.operation == "write" else Read) != 0:
                stop.set()
                return -1
            count += 1
        return count

    start = time.monotonic()
    with ThreadPoolExecutor(args.threads) as pool:
        try:
            results = pool.map(submit, range(args.threads))
            stop.wait(args.duration)
        finally:
            stop.set()
    seconds, counts = time.monotonic() - start, list(results)
    if -1 in counts:
        sys.exit("transfer_engine_bench: a transfer failed; see the error above, and check that both sides have the same --buffer_size")
    rate = sum(counts) * args.batch_size * args.block_size / seconds
    if args.json:
        print(json.dumps({"seconds": seconds, "batches": sum(counts), "bytes_per_second": rate}))
    else:
        throughput = f"{rate / _BYTES_PER_UNIT[args.report_unit]:.{args.report_precision}f} {args.report_unit}/s"
        print(f"Test completed: duration {seconds:.2f}, batch count {sum(counts)}, throughput {throughput}")


def main() -> None:
    args = _parse(sys.argv[1:])
    engine = TransferEngine()
    if engine.initialize(args.local_server_name, args.metadata_server, args.protocol, "") != 0:
        sys.exit(1)
    if not (buffer := engine.allocate_managed_buffer(args.buffer_size)):
        sys.exit(1)
    ctypes.memset(buffer, 1, args.buffer_size)  # keeps page faults out of the measurement
    try:
        if args.mode == "target":
            _serve(engine, args)
        else:
            _measure(engine, buffer, args)
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
