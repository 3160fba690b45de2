package store

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/raw"
	"github.com/serry-project/serry/store/internal/setting"
	"github.com/serry-project/serry/transfer"
)

// Config configures a Client. A field that is not set takes the value of the environment variable that its comment names.
type Config struct {
	// Master is "host:port" (the default port is 50051), or "etcd://host:2379,host2:2379" for masters that elect a leader. If it
	// is empty, the client runs a master of its own, which other processes of the host reach at Client.MasterAddr. That master
	// keeps its state under DiskDir.
	Master  string
	Cluster string // distinguishes pools that share an etcd (default "default")
	Tenant  string // the namespace of this client's keys (default "default")
	Name    string // the name of this client's segments (default: the "host:port" of its engine)

	// FallbackCluster is joined instead of Cluster if etcd has records for FallbackCluster and none for Cluster. If neither field is set,
	// FallbackCluster is "mooncake_cluster", the default of mooncake_master.
	FallbackCluster string

	Memory    int64  // bytes of memory to contribute; they are committed up to 256 MiB ahead of their use
	DiskDir   string // a directory or a block device to contribute as an SSD tier, which outlasts a restart; Client.MountDisk adds more
	DiskBytes int64  // the capacity of DiskDir (default: a whole device, or 90% of a directory's used plus free space)

	// FormatDisk formats the device in DiskDir if it is blank. A plain file may stand in for a device.
	FormatDisk bool
	// TakeOver lets the client claim a device (in DiskDir or MountFile) whose recorded owner is on another host and has stopped its
	// heartbeat. Set it only when that process has ended: a process that is only stopped or cut off may still write.
	TakeOver bool

	// Engine is a transfer engine to share. It must stay open until Close has returned. By default the client opens one.
	Engine *transfer.Engine
	// Listen, Links and Devices are as in transfer.Config. The default host is the local address of the route to the master.
	Listen  []string
	Links   string
	Devices string
	Secret  string      // must be the same in all clients and masters (SERRY_SECRET_FILE or SERRY_SECRET)
	TLS     *tls.Config // as in transfer.Config, and also for the connections to the master

	NoVerify bool // gets skip the checksum; they still verify the version
	// Timeout limits how long a call waits for the master, for space or for an owner, unless its context has a deadline (default
	// 30 s). A call that moves data goes on for as long as it makes progress.
	Timeout time.Duration
	Log     *slog.Logger // default: stderr, at the level of SERRY_LOG
}

func (c Config) resolve() (Config, error) {
	if err := errors.Join(knob.Check()...); err != nil {
		return c, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	c.Master, c.Timeout = strings.TrimSpace(c.Master), cmp.Or(c.Timeout, 30*time.Second)
	if c.Cluster == "" {
		c.FallbackCluster = cmp.Or(c.FallbackCluster, "mooncake_cluster")
	}
	c.Tenant, c.Cluster = cmp.Or(c.Tenant, protocol.DefaultTenant), cmp.Or(c.Cluster, protocol.DefaultCluster)
	c.Links, c.Log = cmp.Or(c.Links, knob.Links.Value()), knob.Logger(c.Log)
	switch {
	case c.Memory < 0 || c.DiskBytes < 0 || c.Timeout < 0:
		return c, fmt.Errorf("%w: Config.Memory, DiskBytes and Timeout must not be negative", ErrInvalid)
	case c.FormatDisk && c.DiskDir != "" && !raw.IsDevice(c.DiskDir):
		return c, notFormattable(c.DiskDir)
	case c.Master == "" && raw.IsDevice(c.DiskDir):
		return c, fmt.Errorf("%w: %s is no directory, so the client's own master cannot keep its state there; set Config.Master", ErrInvalid, c.DiskDir)
	case c.Engine != nil && len(c.Listen) > 0:
		return c, fmt.Errorf("%w: Config.Engine and Config.Listen are both set; give the addresses to transfer.Open", ErrInvalid)
	}
	return c, cmp.Or(setting.CheckName("tenant", c.Tenant), setting.CheckName("name", c.Name), setting.CheckName("cluster", c.Cluster),
		setting.CheckName("cluster", c.FallbackCluster))
}
