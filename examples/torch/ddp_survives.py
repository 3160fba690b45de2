"""Data-parallel training that loses a rank in the middle of a step, goes on without it, and takes its replacement in.

    serry run -n 4 --max-restarts 1 -- python examples/torch/ddp_survives.py

A small network learns the digits that scikit-learn ships. At step 100 rank 0 kills itself in the backward pass. The others do the step
again without it; serry run starts it anew, and it comes in at a Boundary, where a member hands it the whole state of the training.
out/ddp has the loss curve then, and the result. It needs serry, numpy, scikit-learn (for its data) and matplotlib.
"""

import argparse
import gc
import hashlib
import importlib.util
import io
import json
import os
import pathlib
import signal
import time
from datetime import timedelta

import numpy
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import serry

BATCH = 96  # digits in a step, shared by all ranks: 1, 2, 3 and 4 get equal parts, so a step does not depend on how many there are
PATIENCE = 3000  # Boundaries, one each 0.1 s, at which the others wait for a replacement at --wait-at


def digits():
    """1,797 handwritten digits, shuffled: pixels (f32, [n, 64], 0 to 1) and what they are (i64, [n])."""
    package = importlib.util.find_spec("sklearn")  # its file is enough: the import takes longer than the training
    if package is None:
        raise SystemExit("ddp_survives: scikit-learn is not installed, and the digits come with it")
    path = pathlib.Path(package.submodule_search_locations[0], "datasets", "data", "digits.csv.gz")
    table = torch.from_numpy(numpy.loadtxt(path, delimiter=",", dtype=numpy.float32))
    table = table[torch.randperm(len(table), generator=torch.Generator().manual_seed(1))]
    return table[:, :-1] / 16, table[:, -1].long()


def wrap(model):
    """The model for one membership.

    serry.ddp_hook averages over the ranks that take part; DistributedDataParallel itself would go on dividing by 4. It would also
    regroup its buckets after its first step, as rank 0 says, which may be dead: not so with find_unused_parameters.
    """
    ddp = DistributedDataParallel(model, init_sync=False, find_unused_parameters=True, bucket_cap_mb=0.01)
    ddp.register_comm_hook(None, serry.ddp_hook)
    return ddp


def train(args, joined):
    """Trains, and returns the state at the end, which is equal on all ranks."""
    rank, size = dist.get_rank(), dist.get_world_size()
    pixels, labels = digits()
    torch.manual_seed(0)  # the initial ranks begin with the same weights
    model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    at = {"step": 0, "missing": [], "waited": 0, "losses": [], "lost": [], "back": []}

    def state():
        file = io.BytesIO()
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "at": at}, file)
        return file.getvalue()

    if joined.replacement:
        given = torch.load(io.BytesIO(joined.attached))
        model.load_state_dict(given["model"])
        optimizer.load_state_dict(given["optimizer"])
        at = given["at"]
    ddp, known = wrap(model), None
    while at["step"] < args.steps:
        # Newcomers enter here. For themselves the first call is the Boundary at which they came, so from here on all do the same.
        came = serry.boundary(state)
        if came:
            at["missing"] = [r for r in at["missing"] if r not in came]
            at["back"].append((at["step"], came))
        if at["missing"] and at["step"] == args.wait_at and at["waited"] < PATIENCE:
            at["waited"] += 1
            time.sleep(0.1)
            continue

        if at["step"] == args.kill_at and rank == args.kill_rank and not joined.replacement:
            # The gradients of the last layer are on their way when that of the first one comes.
            model[0].weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        draw = torch.Generator().manual_seed(at["step"])
        batch = torch.randint(args.test, len(labels), (BATCH,), generator=draw)
        members = [r for r in range(size) if r not in at["missing"]]
        mine = batch[members.index(rank) :: len(members)]
        optimizer.zero_grad()
        try:
            loss = torch.nn.functional.cross_entropy(ddp(pixels[mine]), labels[mine])
            loss.backward()
            mean = loss.detach().clone()
            dist.all_reduce(mean, op=dist.ReduceOp.AVG)
        except RuntimeError:  # what autograd makes of a serry.RankLost
            if serry.failure() == known:
                raise  # a mistake of ours
            # All survivors are here, for the same step, and nobody has applied it: an operation succeeds on all of them or on none.
            # The wrapper has stopped half-way. Its hooks on the parameters go with it, before there is another one.
            known, ddp = serry.failure(), None
        if ddp is None:
            gc.collect()
            active = serry.resume()
            at["missing"] = [r for r in range(size) if r not in active]
            at["lost"].append((at["step"], at["missing"]))
            ddp = wrap(model)
            continue  # the step again, its batch shared by those who are left
        optimizer.step()
        at["losses"].append(mean.item())
        at["step"] += 1
        if args.digests:
            weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
            with open(f"{args.out}/digests-{rank}-{os.getpid()}", "a") as file:
                print(at["step"], hashlib.sha256(weights).hexdigest(), file=file)

    with torch.no_grad():
        right = model(pixels[: args.test]).argmax(1) == labels[: args.test]
    return {**at, "accuracy": right.float().mean().item()}


def draw(result, path):
    """The loss of each step, with the deaths and the returns."""
    import matplotlib

    matplotlib.use("agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(9, 4.5), layout="constrained")
    axes.plot(range(1, len(result["losses"]) + 1), result["losses"], color="#4477aa", linewidth=1)
    for what, color, side in ("lost", "#cc3311", "right"), ("back", "#228833", "left"):
        for step, ranks in result[what]:
            axes.axvline(step + 1, color=color, linestyle="--")
            text = f"rank {', '.join(map(str, ranks))} {'is killed' if what == 'lost' else 'is back'} "
            axes.annotate(f" {text}", (step + 1, 0.95), xycoords=("data", "axes fraction"), color=color, ha=side)
    axes.set(xlabel="step", ylabel="loss (cross entropy)", yscale="log", xlim=(0, len(result["losses"]) + 1))
    axes.set_title(f"Digits on {dist.get_world_size()} ranks: {result['accuracy']:.1%} of the test set right")
    figure.savefig(path, dpi=120)


def main(argv=None):
    parser = argparse.ArgumentParser(description="Trains on, whoever dies.")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--kill-at", type=int, default=100, metavar="STEP", help="-1: nobody is killed")
    parser.add_argument("--kill-rank", type=int, default=0, metavar="RANK")
    parser.add_argument("--wait-at", type=int, default=200, metavar="STEP", help="where the others wait for who is missing: all steps "
                        "take less time than the start of a Python process with torch; -1: nowhere")
    parser.add_argument("--test", type=int, default=360, metavar="N", help="digits that are kept for the test")
    parser.add_argument("--digests", action="store_true", help="note a digest of the weights after each step, in a file for each process")
    parser.add_argument("--out", default="out/ddp", metavar="FOLDER")
    args = parser.parse_args(argv)
    os.makedirs(args.out, exist_ok=True)
    torch.set_num_threads(1)

    joined = serry.join(timeout=timedelta(minutes=5))
    result = train(args, joined)
    if dist.get_rank() == min(set(range(dist.get_world_size())) - set(result["missing"])):
        pathlib.Path(args.out, "result.json").write_text(json.dumps(result))
        draw(result, f"{args.out}/loss.png")
        print(f"lost {result['lost']}, back {result['back']}, accuracy {result['accuracy']:.1%}; see {args.out}/loss.png")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
