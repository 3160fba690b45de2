"""promtool evaluates the chart's alerts on series that describe a fault, and on series that only look like one."""

import json
import subprocess

import pytest
from manifests import built, of_kind

pytestmark = pytest.mark.long

PROXY, MOE, MASTER = (f'namespace="team",job="serry-demo-{role}"' for role in ("proxy", "moe", "master"))

# The alerts that fire after 20 minutes, and the series of those minutes.
CASES = [
    (
        {"SerryNoEngine"},
        {f'proxy_instance_ready{{{PROXY},role="decode"}}': "0x20", f'proxy_instance_ready{{{PROXY},role="prefill"}}': "1x20"},
    ),
    ({"SerryNoEngine"}, {f'proxy_rejections_total{{{PROXY},reason="no_instance"}}': "0+5x20"}),
    (set(), {f'proxy_instance_ready{{{PROXY},engine="a"}}': "0x20", f'proxy_instance_ready{{{PROXY},engine="b"}}': "1x20"}),
    ({"SerryRequestsFail"}, {f'proxy_requests_total{{{PROXY},status="502"}}': "0+5x20", f"proxy_requests_total{{{PROXY}}}": "0+95x20"}),
    (set(), {f'proxy_requests_total{{{PROXY},status="400"}}': "0+5x20"}),
    ({"SerryEngineHung"}, {f'proxy_instance_hung{{{PROXY},engine="a"}}': "0x15 1x5", f'proxy_instance_hung{{{PROXY},engine="b"}}': "0x20"}),
    (set(), {f'proxy_instance_hung{{{PROXY},engine="a"}}': "0x10 1x5 0x5"}),
    ({"SerryStreamsUnprotected"}, {f"proxy_dropped_records_total{{{PROXY}}}": "0x15 3x5"}),
    (set(), {f"proxy_dropped_records_total{{{PROXY}}}": "0x2 3x18"}),
    ({"SerryExpertsMissing"}, {f"vllm_missing_experts{{{MOE}}}": "0x15 8x5"}),
    (set(), {f'vllm_missing_experts{{{MOE},pod="0"}}': "0x20", f'vllm_missing_experts{{{MOE},pod="1"}}': "768x20"}),
    (set(), {'vllm_missing_experts{namespace="team",job="serry-other-moe"}': "8x20"}),
    ({"SerryRanksMissing"}, {f"vllm_active_ranks{{{MOE}}}": "2x20", f"vllm_ranks{{{MOE}}}": "3x20"}),
    (set(), {f"vllm_active_ranks{{{MOE}}}": "3x15 2x5", f"vllm_ranks{{{MOE}}}": "3x20"}),
    ({"SerryStoreStateNotWritable"}, {f"store_state_writable{{{MASTER}}}": "0x20"}),
    ({"SerryStoreStateStale"}, {f'store_role{{{MASTER},role="stale"}}': "1x20"}),
    (set(), {f'store_role{{{MASTER},role="leader"}}': "1x20", f"store_state_writable{{{MASTER}}}": "1x20"}),
    ({"SerryStoreDiskFailing"}, {f'store_disk_failing{{{MASTER},segment="a",path="/mnt/nvme0"}}': "0x10 1x10"}),
    (set(), {f'store_disk_failing{{{MASTER},segment="a",path="/mnt/nvme0"}}': "0x17 1 0x2"}),
    ({"SerryStorePeersRefused"}, {f"store_refused_peers{{{MASTER}}}": "1x20"}),
]


def test_alerts(tmp_path):
    (rules,) = (o["spec"] for o in of_kind("everything", "PrometheusRule"))
    assert {rule["alert"] for rule in rules["groups"][0]["rules"]} == set().union(*(alerts for alerts, _ in CASES))
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": f"serry_{name}", "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {
                    "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "20m",
                    "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
                }
            ],
        }
        for alerts, series in CASES
    ]
    (tmp_path / "rules.json").write_text(json.dumps(rules))
    (tmp_path / "tests.json").write_text(json.dumps({"rule_files": ["rules.json"], "tests": tests}))
    subprocess.run([built("promtool/promtool", "promtool.sh"), "test", "rules", "tests.json"], cwd=tmp_path, check=True, timeout=120)
