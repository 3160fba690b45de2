package exits

import (
	"context"
	"encoding/json"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/mesh"
)

// sendTimeout limits the time to connect to the launcher, and to write to one that is stopped.
const sendTimeout = time.Second

// Client tells the launcher about the members of one world. A nil Client does nothing.
type Client struct {
	socket string
	host   uint64
	self   contacts // the fields of each list that never change
	key    func() [16]byte
	log    *slog.Logger

	members []fault.Member // the argument of the last SetMembers

	latest chan []fault.Member // holds the newest view that the goroutine has not taken
	stop   func()
	done   chan struct{}
}

// NewClient returns nil if no launcher is watching.
func NewClient(m *mesh.Mesh, world [16]byte, key func() [16]byte, log *slog.Logger) *Client {
	socket, _ := knob.LauncherSocket.Get()
	if socket == "" {
		return nil
	}
	stopped := make(chan struct{})
	c := &Client{
		socket: socket, host: m.Host(), self: contacts{World: world, Self: m.Nonce()}, key: key, log: log,
		latest: make(chan []fault.Member, 1), stop: sync.OnceFunc(func() { close(stopped) }), done: make(chan struct{}),
	}
	go c.run(stopped)
	return c
}

// SetMembers passes on the members of a new view, which must not change afterwards. It never blocks. Calls must not overlap.
func (c *Client) SetMembers(members []fault.Member) {
	if c == nil {
		return
	}
	select {
	case <-c.latest:
	default:
	}
	c.members = members
	c.latest <- members
}

// Rekey gives the launcher the world's present key. It must not overlap SetMembers.
func (c *Client) Rekey() {
	if c != nil {
		c.SetMembers(c.members)
	}
}

// Close sends the launcher an empty list, because a mesh that closes tells its peers itself.
func (c *Client) Close() {
	if c != nil {
		c.stop()
		<-c.done
	}
}

func (c *Client) run(stopped <-chan struct{}) {
	defer bug.Caught()
	defer close(c.done)
	var conn net.Conn // opened when there first is another member
	var err error
	for err == nil {
		select {
		case members := <-c.latest:
			list := c.contactsOf(members)
			if conn == nil && len(list.Members) > 0 {
				conn, err = c.dial()
			}
			if conn != nil {
				err = send(conn, list)
			}
		case <-stopped:
			if conn != nil {
				_ = send(conn, contacts{})
				_ = conn.Close()
			}
			return
		}
	}
	c.log.Info("cannot reach the launcher; other hosts may notice this rank's exit only by its heartbeats", "err", err)
	<-stopped // keep the connection: a launcher that is only stopped would take its end for this rank's exit
	if conn != nil {
		_ = conn.Close()
	}
}

func (c *Client) dial() (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), sendTimeout)
	defer cancel()
	return peernet.Dial(ctx, "unix", c.socket)
}

func send(conn net.Conn, list contacts) error {
	_ = conn.SetWriteDeadline(time.Now().Add(sendTimeout))
	return json.NewEncoder(conn).Encode(list)
}

func (c *Client) contactsOf(members []fault.Member) contacts {
	list, key := c.self, c.key()
	list.Key = key[:]
	for _, m := range members {
		if m.Nonce == c.self.Self {
			continue
		}
		a, err := mesh.ParseAddr(m.Addr)
		if err == nil && len(a.TCP) > 0 {
			list.Members = append(list.Members, contact{m.Nonce, a.TCP[0], m.Host == c.host})
		}
	}
	return list
}
