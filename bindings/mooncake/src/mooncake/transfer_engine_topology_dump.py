"""The command transfer_engine_topology_dump: Mooncake's flags for ``serry topo --mooncake``."""

from __future__ import annotations

import argparse
import sys

from _serry_plugin import variables

from ._topology import local_topology


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="transfer_engine_topology_dump",
        description="Print the preferred RDMA devices and the others for each memory location. serry topo also gives the reasons.",
        epilog="Exit codes: 0 for success, 1 for a failure, 2 for a wrong command line.",
    )
    parser.add_argument("--device-name", default="", help="comma-separated RDMA devices (default: all)")
    parser.add_argument("--backend", help="ignored")
    parser.add_argument("--use-custom-topo", action="store_true", help="apply the file in SERRY_TOPOLOGY or MC_CUSTOM_TOPO_JSON")
    parser.add_argument("--custom-topo-json", metavar="FILE", default="", help="apply this topology file")
    parser.add_argument("--json", action="store_true", help="print the JSON without a label")
    args = parser.parse_args()
    file = args.custom_topo_json
    if args.use_custom_topo and not (file := file or variables.path("SERRY_TOPOLOGY", "MC_CUSTOM_TOPO_JSON")):
        parser.error("--use-custom-topo needs --custom-topo-json, SERRY_TOPOLOGY or MC_CUSTOM_TOPO_JSON")
    try:
        matrix = local_topology(args.device_name, file)
    except (ImportError, RuntimeError) as err:
        sys.exit(f"{parser.prog}: {err}")
    print(matrix if args.json else f"Local topology: {matrix}")


if __name__ == "__main__":
    main()
