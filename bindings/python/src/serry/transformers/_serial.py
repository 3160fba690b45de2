"""Reads the state of a training, from a checkpoint or another rank, without running code that it names."""

from __future__ import annotations

import io
import pickle
import re
from typing import Any

import numpy
import torch


def load(source: Any, location: Any, mmap: bool = False) -> Any:
    """Is torch.load with weights_only, and also takes numpy's numbers and arrays, as schedules produce them."""
    dtypes = {type(numpy.dtype(code)) for code in "?bhilqBHILQefd"}
    builders = numpy.float64().__reduce__()[0], numpy.empty(0).__reduce__()[0]
    wanted = {numpy.dtype, numpy.ndarray, *builders, *dtypes}
    with torch.serialization.safe_globals(list(wanted - set(torch.serialization.get_safe_globals()))):
        try:
            return torch.load(source, location, weights_only=True, mmap=mmap)
        except pickle.UnpicklingError as error:
            if (found := re.search(r"GLOBAL (\S+)", str(error))) is None:
                raise
            raise pickle.UnpicklingError(
                f"the state of the training has a {found[1]}. Let each state_dict return only tensors and "
                "plain values, or pass that type to torch.serialization.add_safe_globals"
            ) from None


def problem(value: Any) -> str | None:
    """Returns why a value cannot be saved and loaded again, if that is so."""
    data = io.BytesIO()
    try:
        torch.save(value, data)
        data.seek(0)
        load(data, "cpu")
    except Exception as error:  # pickle passes on whatever an object raises
        return str(error)
    return None
