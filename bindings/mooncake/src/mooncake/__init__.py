"""Mooncake's interfaces over serry: programs written for them run on it unchanged.

`mooncake.engine` is the transfer engine, `mooncake.store` the KV store, `mooncake.pg` the process group, and `mooncake.ep` expert
parallelism. Mooncake itself installs a package of the same name: of the two only one can be there.
"""

import pathlib
import sys

from . import _variables

_theirs = sorted({d.name.split("-")[0].replace("_", "-") for p in sys.path for d in pathlib.Path(p or ".").glob("mooncake_transfer_engine*-info")})
# In serry's images this package has a folder of its own, which is first on the path (deploy/install_engine.py).
if _theirs and not (pathlib.Path(__file__).parents[1] / "serry-comes-first").exists():
    raise ImportError(f"serry-mooncake and {' and '.join(_theirs)} are both installed, and both provide the package `mooncake`. Uninstall both, "
                      "then install only one of them")
_variables.warn_of_ignored()


def __getattr__(name: str) -> object:
    if name not in ("BufferPool", "RegisteredBufferPool"):
        raise AttributeError(f"module 'mooncake' has no attribute {name!r}")
    from .buffer_pool import BufferPool

    return BufferPool
