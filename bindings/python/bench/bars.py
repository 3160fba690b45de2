"""The times that serry has to reach, from those of the same run."""

from dataclasses import dataclass

KIB, MIB = 1 << 10, 1 << 20


@dataclass
class Time:
    """Microseconds of an operation: the last rank's return less the last rank's entry."""

    p50: float
    p99: float
    mean: float  # over the loop: its whole time by the number of calls


@dataclass
class Row:
    ranks: int
    operation: str
    bytes: int
    times: dict[str, Time]  # by who: serry, gloo, nothing (torch's own part), meeting (that, and waiting for the others), C, all_reduce (serry's, of as many bytes)
    bar: float
    why: str

    @property
    def met(self):
        return self.times["serry"].p50 <= self.bar


def bar(ranks, operation, bytes_, times):
    """The bar in microseconds, and what it is made of."""
    gloo, two = times["gloo"].p50, ranks == 2
    if operation == "all_reduce, asynchronous":
        return 40.0, "40 us"
    if operation == "reduce_scatter_single" and bytes_ > 16 * KIB:
        return 0.7 * times["all_reduce"].p50, "0.7 all_reduce"
    if operation == "reduce_scatter_single":
        return gloo / 10, "gloo/10"
    if bytes_ <= KIB:
        least = times["nothing"].p50 + 4 if two else 30.0
        part = 15 if two else 20
        return max((least, "dispatch + 4 us" if two else "30 us"), (gloo / part, f"gloo/{part}"))
    if bytes_ <= 16 * KIB:
        return (gloo / 10, "gloo/10") if two else (gloo / 15, "gloo/15")
    part = 2 if bytes_ > MIB else 3 if two else 4
    bars = [(gloo / part, f"gloo/{part}")]
    if "C" in times:
        bars.append((1.15 * times["C"].p50, "1.15 C"))
    return min(bars)


def rows(times):
    """times: {(ranks, operation, bytes): {who: Time}}"""
    out = []
    for (ranks, operation, bytes_), t in times.items():
        least, why = bar(ranks, operation, bytes_, t)
        out.append(Row(ranks, operation, bytes_, t, least, why))
    return out


def size(bytes_):
    return f"{bytes_ // MIB} MiB" if bytes_ >= MIB else f"{bytes_ // KIB} KiB" if bytes_ >= KIB else f"{bytes_} B"


def table(all_rows):
    """For people. Times are medians in microseconds, with the mean over the loop in brackets."""
    head = ["ranks", "operation", "size", "target", "", "serry", "(mean)", "p99", "gloo", "torch alone", "with waiting", "from C", ""]
    lines = [head]
    for r in all_rows:
        ours, gloo = r.times["serry"], r.times["gloo"]
        other = [f"{r.times[k].p50:.1f}" if k in r.times else "" for k in ("nothing", "meeting", "C")]
        lines.append([str(r.ranks), r.operation, size(r.bytes), f"{r.bar:.1f}", f"({r.why})", f"{ours.p50:.1f}", f"({ours.mean:.1f})",
                      f"{ours.p99:.0f}", f"{gloo.p50:.0f}", *other, "met" if r.met else "MISSED"])
    widths = [max(len(line[i]) for line in lines) for i in range(len(head))]
    return "\n".join("  ".join(c.ljust(w) if i in (1, 4) else c.rjust(w) for i, (c, w) in enumerate(zip(line, widths, strict=True))) for line in lines)
