"""Imported once by the server from which the ranks of the tests of transformers are forked."""

import gc

import moe_models
import peft  # noqa: F401
import pytest  # noqa: F401
import serry.transformers  # noqa: F401
import torch._dynamo
import torch.distributed.checkpoint
import torch.distributed.tensor  # noqa: F401
import transformers

for kind in moe_models.KINDS:
    transformers.MODEL_FOR_CAUSAL_LM_MAPPING[type(transformers.AutoConfig.for_model(kind))]
transformers.logging.disable_progress_bar()  # a killed rank would leak their semaphore
gc.freeze()
