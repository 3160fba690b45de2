"""objects.py put|count N: stores N objects of 1 MiB, or prints how many can be read, as a prefiller does with the chart's settings."""

import hashlib
import json
import os
import pathlib
import sys

from mooncake.store import MooncakeDistributedStore

config = json.loads(pathlib.Path(os.environ["MOONCAKE_CONFIG_PATH"]).read_text())
store = MooncakeDistributedStore()
host, master = os.environ["VLLM_HOST_IP"], config["master_server_address"]
assert store.setup(host, config["metadata_server"], 0, 64 << 20, config["protocol"], "", master) == 0
found = 0
for key in map(str, range(int(sys.argv[2]))):
    value = hashlib.sha256(key.encode()).digest() * (1 << 15)
    if sys.argv[1] == "put":
        assert store.put(key, value) == 0
    elif store.is_exist(key) == 1:
        assert store.get(key) == value
        found += 1
store.close()
print(found)
