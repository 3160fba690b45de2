#!/usr/bin/env bash
# A one-node Kubernetes that runs pods, for tests. It has its own network, mount, PID and cgroup namespaces, and no route out.
#
#   cluster.sh up              start it, with the images that scripts/images.sh has built
#   cluster.sh run COMMAND...  run kubectl, helm or a client on the node
#   cluster.sh down            end it and delete its state
#
# It needs root, and the programs that scripts/images.sh, kubernetes.sh and helm.sh install. CLUSTER_DIR holds the state and the logs.
# It has run only with cgroup v1. With v2, the controllers must first be delegated to the new cgroup.
set -euo pipefail
self=$(realpath "$0")
build=$(dirname "$self")/../build
dir=$(realpath -m "${CLUSTER_DIR:-$build/cluster}")
node=10.244.0.1 # on the pods' bridge
export CLUSTER_DIR=$dir KUBECONFIG=$dir/config CONTAINERD_NAMESPACE=k8s.io PATH=$build/kubernetes/bin:$build/helm/bin:$PATH:/usr/sbin:/sbin
export HOME=$dir # kubectl and Helm keep caches there

run() { nsenter -t "$(cat "$dir/pid")" -a --wd="$PWD" "$@"; }
retry() { for _ in $(seq 360); do "$@" &>/dev/null && return; sleep 0.5; done; echo "timed out: $*; see $dir/*.log" >&2; return 1; }
start() { "$@" &>"$dir/$1.log" & }

up() {
	mkdir -p "$(dirname "$dir")" && mkdir -m 700 "$dir"
	# A new cgroup below the caller's, in each hierarchy. The kubelet will see it as the root.
	while IFS=: read -r _ kind path; do
		at=/sys/fs/cgroup/${kind#name=} path=${path%/}
		[ -n "$kind" ] || [ ! -d "${at}unified" ] || at+=unified
		mkdir "$at$path/cluster-$$" && echo "$at$path/cluster-$$" >>"$dir/cgroups"
		[ "$kind" != cpuset ] || for f in cpus mems; do cat "$at$path/cpuset.$f" >"$at$path/cluster-$$/cpuset.$f"; done
	done </proc/self/cgroup
	(
		while read -r group; do echo $BASHPID >"$group/cgroup.procs"; done <"$dir/cgroups"
		exec setsid unshare --net --mount --pid --ipc --uts --cgroup --fork --mount-proc "$self" node
	) </dev/null &>"$dir/node.log" &
	retry pgrep -P $! && pgrep -P $! >"$dir/pid"
	retry test -e "$dir/started"
	for image in "$build"/images/*.tar; do run ctr images import "$image"; done
	retry run kubectl wait --for=condition=Ready node/node
	retry run kubectl get serviceaccount default
}

# Process 1 of the namespaces. When it ends, the kernel ends all pods and removes their mounts and rules.
node() {
	cd "$dir" && hostname node
	mount --make-rshared / # unshare has detached the mounts from the host's
	hierarchies=$(awk '$3 ~ /^cgroup/ { print $3, $2, $4 }' /proc/mounts)
	mount -t sysfs sysfs /sys && mount -t tmpfs tmpfs /sys/fs/cgroup
	while read -r type at options; do mkdir -p "$at" && mount -t "$type" -o "$options" cgroup "$at"; done <<<"$hierarchies"
	mkdir -p lib log && mount -t tmpfs tmpfs /run && mount --bind lib /var/lib && mount --bind log /var/log
	# The kubelet would set these for the whole host. Show it the values that it wants.
	for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		file=$(mktemp -p /run) && echo "${pair#*=}" >"$file" && mount --bind "$file" "/proc/sys/${pair%=*}"
	done
	ip link set lo up && ip link add cni0 address 02:00:00:00:00:01 type bridge && ip addr add $node/24 dev cni0 && ip link set cni0 up
	ip route add 10.96.0.0/24 dev cni0
	sysctl -qw net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1

	mkdir cni && cat >cni/pods.conflist <<-END
		{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
		 "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
	END
	# restrict_oom_score_adj: do not ask for negative scores, which need CAP_SYS_RESOURCE.
	cat >containerd.toml <<-END
		version = 2
		disabled_plugins = ["io.containerd.internal.v1.opt"]
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "localhost/pause:latest"
		restrict_oom_score_adj = true
		disable_apparmor = true
		cni = {bin_dir = "/usr/lib/cni", conf_dir = "$dir/cni"}
	END
	cat >kubelet.yaml <<-END
		{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, cgroupDriver: cgroupfs, failCgroupV1: false, failSwapOn: false,
		 address: $node, authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}, authorization: {mode: AlwaysAllow},
		 clusterDNS: [$node], clusterDomain: cluster.local, resolvConf: "", oomScoreAdj: 0, volumePluginDir: /var/lib/plugins,
		 evictionHard: {memory.available: "0%"}, imageGCHighThresholdPercent: 100}
	END
	printf '.:53 {\nbind %s\nkubernetes cluster.local {\nkubeconfig %s c\n}\n}\n' $node "$KUBECONFIG" >Corefile
	token=$(openssl rand -hex 16) && echo "$token,admin,admin,system:masters" >tokens && openssl genrsa -out accounts.key 2048
	cat >config <<-END
		{apiVersion: v1, kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: c}}], users: [{name: c, user: {token: "$token"}}],
		 clusters: [{name: c, cluster: {server: "https://$node:6443", certificate-authority: apiserver.crt}}]}
	END
	sed -i '1i # YAML, not JSON' config kubelet.yaml && chmod 600 config

	start containerd --config containerd.toml
	start etcd --unsafe-no-fsync --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379 \
		--listen-peer-urls=http://127.0.0.1:2380
	start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=$node --advertise-address=$node --cert-dir=. \
		--token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24 --kubelet-preferred-address-types=InternalIP \
		--service-account-issuer=https://$node:6443 --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
	retry kubectl get --raw /readyz
	start kube-controller-manager --kubeconfig=config --secure-port=0 --leader-elect=false --root-ca-file=apiserver.crt \
		--flex-volume-plugin-dir=/var/lib/plugins
	start kube-scheduler --kubeconfig=config --secure-port=0 --leader-elect=false
	start kubelet --kubeconfig=config --config=kubelet.yaml --node-ip=$node
	start kube-proxy --kubeconfig=config --conntrack-max-per-core=0 --oom-score-adj=0 --cluster-cidr=10.244.0.0/24
	start coredns -conf Corefile
	touch started && wait
}

down() {
	[ -e "$dir/cgroups" ] || return 0
	if pid=$(cat "$dir/pid" 2>/dev/null) && grep -qsa "$self" "/proc/$pid/cmdline"; then kill -9 "$pid"; fi
	while read -r group; do [ ! -d "$group" ] || retry find "$group" -depth -type d -delete; done <"$dir/cgroups"
	rm -rf "$dir"
}

case ${1:-} in
up | run | down | node) "$@" ;;
*) sed -n '2,9s/^# \?//p' "$self" && exit 2 ;;
esac
