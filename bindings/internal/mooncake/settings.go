package mooncake

import (
	"log/slog"
	"time"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
)

// minTimeout is the lower bound of MC_TRANSFER_TIMEOUT.
const minTimeout = 5 * time.Second

// settings holds the values of the environment variables that configure an engine.
type settings struct {
	timeout          time.Duration
	bind, socketDir  string
	interfaces       []string // additional addresses to listen on
	minPort, maxPort int
	legacyPort       bool // the port in the engine's name is the handshake port
	handshakePort    int  // the default for a name without a port
	keys             tcpproto.Keys
	forceTCP         bool
	version, lanes   int  // the data protocol's version, and the connections for each Mooncake peer
	private          bool // there is a secret, so Mooncake's protocol is off
}

// setting returns the value of a variable. Like Mooncake, it logs an invalid value and uses the default.
func setting[T any](k *knob.Knob[T], log *slog.Logger) T {
	v, err := k.Get()
	if err != nil {
		log.Warn("ignoring an invalid variable", "err", err)
		v, _, _ = k.LookupIn(func(string) string { return "" })
	}
	return v
}

func readSettings(log *slog.Logger) settings {
	return settings{
		timeout:       max(minTimeout, setting(knob.MCTransferTimeout, log)),
		bind:          setting(knob.MCBindAddress, log),
		socketDir:     setting(knob.SocketDir, log),
		interfaces:    setting(knob.TransferInterfaces, log),
		minPort:       setting(knob.MCMinPort, log),
		maxPort:       setting(knob.MCMaxPort, log),
		legacyPort:    setting(knob.MCLegacyPort, log) != "",
		handshakePort: setting(knob.MCHandshakePort, log),
		keys:          tcpproto.Keys{Cluster: setting(knob.MCCluster, log)},
		forceTCP:      setting(knob.MCForceTCP, log) != "",
		version:       setting(knob.MCProtocolVersion, log),
		lanes:         setting(knob.MCLanes, log),
		private:       keyfile.InEnvironment(),
	}
}
