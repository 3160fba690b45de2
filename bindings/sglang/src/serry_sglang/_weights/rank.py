"""The weights of one scheduler process: its receiver, and its way into the model."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch
from _serry_plugin import checkpoint
from _serry_plugin.identity import local_path
from sglang.srt.runtime_context import get_context, get_parallel

from .._loaded import group
from .._loaded.record import WEIGHTS, Origin
from . import fit, options

if TYPE_CHECKING:
    import serry.weights

logger = logging.getLogger("serry_sglang")


class Rank:
    def __init__(self) -> None:
        self.runner: Any = None
        """SGLang's runner of the served model. Draft models keep their weights."""

    @functools.cached_property
    def receiver(self) -> serry.weights.Receiver:
        """Is opened on first use, so that other servers neither load serry nor listen."""
        import serry.weights

        return serry.weights.Receiver(None, **options.receiver_arguments(self._number()))

    def _number(self) -> int:
        parallel = get_parallel()
        replica = 0 if parallel.attn_dp_enabled else parallel.dp_rank or 0
        return int(replica * parallel.tp_size + parallel.tp_rank)

    def fetch(self, version: int | None, peers: Sequence[str] = (), timeout: float = 600) -> None:
        """Starts to fetch a version, by default the current one, if it fits the model. Whatever was staged before is given up."""
        self.receiver.discard()
        if not self.receiver.version:  # the receiver checks that later versions have the same tensors
            published = self.receiver.published(version, peers=peers)
            forms = {name: fit.Form.of(tensor.dtype, tensor.shape) for name, tensor in published.items()}
            names = fit.names_to_load(forms, self._checkpoint(), self.runner.model_config.hf_text_config.num_hidden_layers)
            self.receiver.select({name: published[name] for name in names})
        self.receiver.fetch(version, peers=peers, timeout=timeout)

    def _checkpoint(self) -> dict[str, fit.Form]:
        config = self.runner.model_config
        path = local_path(str(config.model_path), config.revision, get_context().config_leaf("download_dir"))
        return fit.read_checkpoint(checkpoint.weight_files(path, "auto") if path else [])

    def load(self, wanted: Callable[[str], bool] | None = None) -> None:
        """Puts the receiver's version into the model, or only the wanted tensors. After an exception the model is unusable."""
        from sglang.srt.model_loader.loader import DefaultModelLoader
        from sglang.srt.model_loader.utils import set_default_torch_dtype

        updater = self.runner.weight_updater
        tensors = ((name, tensor) for name, tensor in self.receiver.tensors() if wanted is None or wanted(name))
        with set_default_torch_dtype(updater.model_config.dtype):
            updater.begin_weight_update()
            with updater.weight_scope():
                DefaultModelLoader.load_weights_only(
                    updater.get_model(), tensors, torch.device(updater.device), validate_complete=not wanted
                )
            if error := updater.end_weight_update(run_post_load=False):
                raise RuntimeError(error)

    def switch(self, label: str | None, votes: Sequence[int] | None = None) -> None:
        """Switches to the fetched version, and loads it. It raises Disagreement, and changes nothing, if the votes differ."""
        fetched = self.receiver.status
        version = self.receiver.switch(votes=votes)
        self.load()
        job = options.receiver_arguments(0).get("job")  # a trainer without one cannot be told from another after it has restarted
        WEIGHTS.job = f"run {self.receiver.run}" if job is None else f"job {str(job).strip()!r}"
        WEIGHTS.contents = f"{fetched.vote:x}"
        WEIGHTS.label = label or str(version)
        WEIGHTS.origin = Origin("serry", version=version, vote=fetched.vote, peer=self.receiver.address)
        group.share(self.runner)
        logger.info("serving version %d: received %d of %d bytes", version, fetched.received_bytes, fetched.total_bytes)

    def adopt_label(self) -> None:
        """Gives a scheduler that is still starting the weight version of its record."""
        get_context().override("serry_sglang", weight_version=WEIGHTS.label)


RANK = Rank()
