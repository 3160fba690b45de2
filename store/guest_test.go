//go:build linux

package store_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

// These tests overwrite devices, so they run only in the guest of scripts/rdma-vm.sh (make test-devices).
func needGuest(t *testing.T) {
	if os.Getenv("SERRY_TEST_RDMA_VM") == "" || os.Getenv("SERRY_TEST_DEVICES") == "" {
		t.Skip("run make test-devices")
	}
}

func shell(t *testing.T, script string) {
	t.Helper()
	out, err := exec.Command("bash", "-euc", script).CombinedOutput()
	require.NoError(t, err, "%s\n%s", script, out)
}

func awaitDevice(t *testing.T, pattern string) (path string) {
	eventually(t, pattern, func() bool {
		found, _ := filepath.Glob(pattern)
		path = strings.Join(found, " ")
		return len(found) == 1
	})
	return path
}

func TestGuestNVMe(t *testing.T) {
	long.Only(t)
	needGuest(t)
	const name, nvmet = "nqn.2026-01.test:serry", "/sys/kernel/config/nvmet"
	shell(t, `mount -t configfs none /sys/kernel/config; truncate -s 64M /tmp/ssd; cd `+nvmet+`
		s=subsystems/`+name+`; mkdir $s $s/namespaces/1 ports/1; echo 1 >$s/attr_allow_any_host
		(cd $s/namespaces/1; echo 1 >buffered_io; echo -n /tmp/ssd >device_path; echo 1 >enable)
		(cd ports/1; echo tcp >addr_trtype; echo ipv4 >addr_adrfam; echo 127.0.0.1 >addr_traddr; echo 21100 >addr_trsvcid)`)
	connect := func() string {
		shell(t, `ln -s `+nvmet+`/subsystems/`+name+` `+nvmet+`/ports/1/subsystems/
			echo transport=tcp,traddr=127.0.0.1,trsvcid=21100,nqn=`+name+`,keep_alive_tmo=120,reconnect_delay=2,ctrl_loss_tmo=20 >/dev/nvme-fabrics`)
		return awaitDevice(t, "/dev/nvme[0-9]n[0-9]")
	}
	p := newPool(t, master.Config{})
	refused := func(cfg store.Config, want string) {
		t.Helper()
		cfg.Master, cfg.Log, cfg.Timeout = p.master.Addr(), quiet, patience
		_, err := store.Open(ctx, cfg)
		require.ErrorContains(t, err, want)
	}
	refused(store.Config{DiskDir: "/dev/nvme0n1"}, "does not exist")
	device := connect()
	refused(store.Config{DiskDir: device}, "not formatted")
	format := store.Config{Name: "nvme", DiskDir: device, FormatDisk: true}
	shell(t, "mkfs.ext4 -q "+device+"; mkdir /tmp/mnt; mount "+device+" /tmp/mnt; echo kept >/tmp/mnt/file")
	refused(format, "mounted")
	shell(t, "umount /tmp/mnt")
	refused(format, "holds a file system")
	shell(t, "mount "+device+" /tmp/mnt; grep -q kept /tmp/mnt/file; umount /tmp/mnt; blkdiscard --force --zeroout "+device)

	owner, c := p.client(format), p.client(store.Config{Name: "memory", Memory: 32 << 20})
	refused(format, "another owner")
	refused(store.Config{DiskDir: "/tmp/ssd", TakeOver: true}, "another owner: process") // as from another host: no lock is in the way
	sizes := map[string]int{"one byte": 1, "odd": 70_001, "large": 5<<20 + 3, "removed": 4096}
	for key, size := range sizes {
		put(t, c, key, size, store.PutOptions{DeviceReplicas: 1})
		awaitPlaces(t, c, key, "memory", "nvme disk")
	}

	// The target vanishes. I/O first hangs, and fails when the kernel gives up.
	shell(t, "rm "+nvmet+"/ports/1/subsystems/"+name)
	put(t, c, "meanwhile", 1000, store.PutOptions{DeviceReplicas: 1})
	require.NoError(t, c.Remove(ctx, "removed", force))
	delete(sizes, "removed")
	holds(t, c, "odd", value("odd", sizes["odd"]))
	p.await("the disk is away", func(s info.Pool) bool {
		return slices.ContainsFunc(s.Segments, func(s info.Segment) bool { return s.Disk && s.State == "away" })
	})
	eventually(t, "the kernel removes the controller", func() bool { _, err := os.Stat(device); return err != nil })
	_ = owner.Close() // it may report the device's error

	p.client(store.Config{Name: "nvme", DiskDir: connect()})
	awaitPlaces(t, c, "meanwhile", "memory", "nvme disk")
	require.NoError(t, c.Segments()[0].Unmount())
	for key, size := range sizes {
		holds(t, c, key, value(key, size))
	}
	lacks(t, c, "removed")
}

func TestGuestDAX(t *testing.T) {
	long.Only(t)
	needGuest(t)
	shell(t, `cd /sys/bus/nd/devices/dax0.0; cat /proc/sys/kernel/random/uuid >uuid; echo ram >mode; echo namespace0.0 >namespace
		echo dax0.0 >/sys/bus/nd/drivers/dax_pmem/bind`)
	device, p := awaitDevice(t, "/dev/dax0.0"), newPool(t, master.Config{})
	owner, other := p.client(store.Config{}), p.client(store.Config{Devices: "none"})
	s, err := owner.MountFile(ctx, device, 0)
	require.NoError(t, err)
	require.Greater(t, s.Size(), int64(500<<20))
	_, err = other.MountFile(ctx, device, 0)
	require.ErrorIs(t, err, store.ErrOwned)
	shell(t, "cp -a "+device+" /dev/container-dax") // a container has its own node, and so its own lock
	_, err = other.MountFile(ctx, "/dev/container-dax", 0)
	require.ErrorContains(t, err, "another owner: process")

	for name, c := range map[string]*store.Client{"own": owner, "same host": other, "tcp": p.client(store.Config{Links: "tcp"})} {
		put(t, c, name, 3<<20+1, plain)
		holds(t, c, name, value(name, 3<<20+1))
	}
	require.NoError(t, owner.Close())
	s, err = other.MountFile(ctx, device, 33<<20) // not a multiple of the device's alignment
	require.NoError(t, err)
	require.EqualValues(t, 31<<20, s.Size())
	put(t, other, "key", 1<<20, plain)
	holds(t, other, "key", value("key", 1<<20))
}
