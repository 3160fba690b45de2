#!/usr/bin/env bash
# Runs a command as root in a QEMU guest that has Soft-RoCE, prints its output and exits with its status (124: timeout, 125: the
# guest failed).
#
#   rdma-vm.sh COMMAND...
#   go test -tags long -exec "$PWD/scripts/rdma-vm.sh" -run '^TestRDMA' ./device/rdma
#
# The guest needs no KVM and has no network card, so no packet leaves it. It has two rails:
#
#   rxe0 (veth0, 192.0.2.1)    <-> rxe1 (veth1, 192.0.2.2)
#   rxe2 (veth2, 198.51.100.1) <-> rxe3 (veth3, 198.51.100.2)
#
# It can write the current directory, and read /usr, /etc, /opt, this repository, the command's directory and VM_RO. It gets PATH,
# the SERRY_ variables and SERRY_TEST_RDMA_VM=1, and no standard input. With SERRY_TEST_DEVICES=1 it also has the modules for NVMe over
# TCP and for device DAX, and 512 MiB of its memory are set aside for the latter.
#
# Needs Debian's qemu-system-x86, busybox-static, iproute2, ibverbs-providers and xz-utils.
set -Eeuo pipefail
trap 'exit 125' ERR
: "${VM_KERNEL:=linux-image-6.12-amd64}" # Debian package or metapackage
: "${VM_RO:=}"                           # more read-only directories, a:b:c
: "${VM_CPUS:=2}" "${VM_MEM:=4G}" "${VM_TIMEOUT:=600}"
: "${VM_LOG:=/dev/null}" # where to keep the kernel's console
[ $# -gt 0 ] || { echo "usage: rdma-vm.sh COMMAND..." >&2; exit 125; }

modules="virtio_pci 9pnet_virtio 9p veth sch_netem crc32_generic rdma_rxe rdma_ucm" reserve=
if [ -n "${SERRY_TEST_DEVICES:-}" ]; then
	modules+=" configfs crc32c_generic nvmet_tcp nvme_tcp ext4 nd_e820 dax_pmem device_dax" reserve='memmap=512M!1G'
fi
cache=${XDG_CACHE_HOME:-$HOME/.cache}/serry-vm/$VM_KERNEL-$(cksum <<<"$modules" | cut -d' ' -f1)
tmp=$(mktemp -d) qemu=
trap '[ -z "$qemu" ] || kill "$qemu" 2>/dev/null || :; rm -rf "$tmp"' EXIT

# Unpack the kernel, without installing it, and keep the modules we load.
fetch() (
	cd "$tmp"
	package=$(apt-cache depends "$VM_KERNEL" | awk '/Depends: linux-image/ {print $2}')
	apt-get -qq -o APT::Sandbox::User="$(id -un)" download "${package:-$VM_KERNEL}"
	dpkg -x ./*.deb deb
	find deb -name '*.ko*' >files
	mkdir -p "$cache/modules"
	for m in $modules; do keep "$m"; done | awk '!seen[$0]++' >"$cache/modules/order"
	cp deb/boot/vmlinuz-* "$cache/vmlinuz"
	touch "$cache/done"
)
# keep MODULE: copy it and what it depends on, and print them in load order.
keep() {
	local file dep ko=$cache/modules/${1//-/_}.ko
	file=$(sed -n "\\|/${1//[-_]/[-_]}\\.ko|p" files)
	[ -n "$file" ] || return 0 # built in
	xz -dcf "$file" >"$ko"
	for dep in $(sed -zn 's/^depends=//p' "$ko" | tr ',\0' '  '); do keep "$dep"; done
	basename "$ko"
}
mkdir -p "$cache"
{ flock 9; [ -e "$cache/done" ] || fetch >&2; } 9>"$cache/lock"

root=$tmp/root
mkdir -p "$root"/{proc,sys,dev,tmp,run,var/tmp} "$tmp/io"
cp -r "$cache/modules" /bin/busybox "$root"
for d in bin sbin lib lib64; do ln -s usr/$d "$root/$d"; done

# share HOST GUEST READONLY CACHE
shares=()
share() {
	local tag=fs${#shares[@]}
	shares+=(-virtfs "local,path=${1//,/,,},mount_tag=$tag,security_model=none,multidevs=remap,readonly=$3")
	echo "mkdir -p ${2@Q}; mount -t 9p -o trans=virtio,msize=512000,cache=$4 $tag ${2@Q}" >>"$root/mounts"
}
IFS=: read -ra dirs <<<"/usr:/etc:/opt:$(dirname "${BASH_SOURCE[0]}")/..:$VM_RO"
[[ $1 != /* || $1 =~ ^/(usr|s?bin)/ ]] || dirs+=("$(dirname "$1")")
inside=()
for d in "${dirs[@]}"; do
	d=$(realpath -se "$d")
	case $d in
	"$PWD") ;;
	"$PWD"/*) inside+=("$d") ;;
	*) share "$d" "$d" on loose ;;
	esac
done
# The guest caches no names of a directory that it can write, so each component of each path costs a request to the host.
share "$PWD" "$PWD" off mmap
for d in "${inside[@]}"; do share "$d" "$d" on loose; done
share "$tmp/io" /io off none
{
	for name in "${!SERRY_@}"; do echo "export $name=${!name@Q}"; done
	echo "cd ${PWD@Q} && SERRY_TEST_RDMA_VM=1 HOME=/tmp PATH=${PATH@Q}:/usr/sbin exec ${*@Q}"
} >"$root/command"

cat >"$root/init" <<'INIT'
#!/busybox sh
set -e
/busybox mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir /dev/shm /dev/pts
mount -t tmpfs shm /dev/shm
mount -t devpts pts /dev/pts
ln -s /proc/self/fd /dev/fd
ln -s fd/0 /dev/stdin; ln -s fd/1 /dev/stdout; ln -s fd/2 /dev/stderr
chmod 1777 /tmp /var/tmp
for m in $(cat /modules/order); do insmod /modules/$m; done
. /mounts
hostname localhost
ip link set lo up
# Both ends of a rail are in one network namespace.
echo 1 >/proc/sys/net/ipv4/conf/all/accept_local
echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore
/bin/ip link add veth0 type veth peer name veth1
/bin/ip link add veth2 type veth peer name veth3
i=0
for address in 192.0.2.1 192.0.2.2 198.51.100.1 198.51.100.2; do
	ip addr add $address/24 dev veth$i
	ip link set veth$i mtu 9000 up
	/bin/rdma link add rxe$i type rxe netdev veth$i
	i=$((i + 1))
done
ulimit -l unlimited
set +e
mkfifo /pipe
{ cat /pipe >>/io/output; rm /pipe; } &
/bin/bash /command </dev/null >/pipe 2>&1
echo $? >/io/status
# Let the output drain, but do not wait for long on what the command left running.
for i in $(seq 20); do [ ! -e /pipe ] || sleep 0.1; done
sync
reboot -f
INIT
chmod +x "$root/init"
(cd "$root" && find . | busybox cpio -o -H newc 2>/dev/null) >"$tmp/initrd"

touch "$tmp/io/output" "$tmp/console"
timeout -k 5 "$VM_TIMEOUT" qemu-system-x86_64 -accel tcg -cpu max -smp "$VM_CPUS" -m "$VM_MEM" \
	-nodefaults -nic none -display none -no-reboot -serial "file:$tmp/console" \
	-kernel "$cache/vmlinuz" -initrd "$tmp/initrd" "${shares[@]}" \
	-append "console=ttyS0 $reserve loglevel=5 panic=-1 mitigations=off no_timer_check tsc=reliable cryptomgr.notests" &
qemu=$!
tail -f -n +1 -s 0.1 --pid="$qemu" "$tmp/io/output"
status=0
wait "$qemu" || status=$?
qemu=
cat "$tmp/console" >"$VM_LOG"
[ ! -s "$tmp/io/status" ] || exit "$(cat "$tmp/io/status")"
echo "rdma-vm.sh: the command did not finish; the guest's console ends with:" >&2
tail -n 40 "$tmp/console" >&2
exit $((status == 124 ? 124 : 125))
