package peernet

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"net"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/codec"
)

// The handshake between a dialler D and an acceptor A:
//
//	hello  D->A   kind, channel id, own session, the session or endpoint that is wanted, whether there is a key, name, challenge
//	hello  A->D   the same from the other side
//	proof  D->A   HMAC-SHA256(key, "dialler" + both hellos + claim), claim: own Address and ChannelConfig.Info
//	proof  A->D   the same for "acceptor"

// HandshakeTime is how long a handshake may take, from the first byte to the last, unless MaxStall is longer.
const HandshakeTime = 5 * time.Second

// helloTimeout is how long an accepted connection may take to send its first message, unless MaxStall is longer.
const helloTimeout = 2 * time.Second

// HandshakeTime returns how long a handshake of this channel may take.
func (cfg *ChannelConfig) HandshakeTime() time.Duration { return max(HandshakeTime, cfg.MaxStall) }

// hello is each side's first message in the handshake.
type hello struct {
	kind                   Kind
	channel, session, want [16]byte
	keyed                  bool
	name                   string
	challenge              [32]byte
}

func (h *hello) encode() []byte {
	var e codec.Encoder
	e.U8(uint8(h.kind))
	e.ID(h.channel)
	e.ID(h.session)
	e.ID(h.want)
	e.Bool(h.keyed)
	e.Text(h.name)
	return append(e, h.challenge[:]...)
}

func (h *hello) decode(b []byte) error {
	d := codec.Decoder{Rest: b}
	h.kind, h.channel, h.session, h.want, h.keyed, h.name = Kind(d.U8()), d.ID(), d.ID(), d.ID(), d.Bool(), d.Text()
	copy(h.challenge[:], d.Take(32))
	if !d.Complete() || len(h.name) > maxName {
		return errors.New("malformed hello")
	}
	return nil
}

// credentials holds the identity that one side presents in its handshakes.
type credentials struct {
	id    [16]byte
	addr  Address
	claim []byte
}

func newCredentials(id [16]byte, addr Address, info []byte) credentials {
	var claim codec.Encoder
	claim.Bytes(addr.Encode())
	claim.Bytes(info)
	return credentials{id: id, addr: addr, claim: claim}
}

// handshake is one side's state until both have proved the key.
type handshake struct {
	*Stream
	own         *credentials
	keys        [][]byte // those that the other side may prove; once it has, only that one
	mine, other hello
	hellos      []byte // the dialler's, then the acceptor's
}

func (h *handshake) sendHello(want [16]byte) error {
	keyed := len(h.keys) == 0 || len(h.keys[0]) > 0
	h.mine = hello{kind: h.Kind, channel: h.own.id, session: h.own.addr.Session, want: want, keyed: keyed, name: h.own.addr.Name}
	_, _ = rand.Read(h.mine.challenge[:])
	b := h.mine.encode()
	h.hellos = append(h.hellos, b...)
	return h.Send(msgHello, b)
}

func (h *handshake) receiveHello() error {
	b, err := h.Receive(msgHello)
	if err != nil {
		return err
	}
	if err := h.other.decode(b); err != nil {
		return refusal(Declined, "%s sent a %v", h.Stream, err)
	}
	h.hellos, h.name = append(h.hellos, b...), h.other.name
	return nil
}

func (h *handshake) mac(key []byte, role string, claim []byte) []byte {
	m := hmac.New(sha256.New, key)
	m.Write([]byte(role))
	m.Write(h.hellos)
	m.Write(claim)
	return m.Sum(nil)
}

func (h *handshake) sendProof(role string) error {
	return h.Send(msgProof, append(h.mac(h.keys[0], role, h.own.claim), h.own.claim...))
}

func (h *handshake) receiveProof(role string) error {
	b, err := h.Receive(msgProof)
	if err != nil {
		return err
	}
	proved := slices.IndexFunc(h.keys, func(key []byte) bool {
		return len(b) >= sha256.Size && hmac.Equal(b[:sha256.Size], h.mac(key, role, b[sha256.Size:]))
	})
	if proved < 0 {
		return h.Refuse(h.wrongKey())
	}
	h.keys = h.keys[proved : proved+1]
	d := codec.Decoder{Rest: b[sha256.Size:]}
	if h.Peer, err = ParseAddress(d.Bytes()); err != nil {
		return h.Refuse(err)
	}
	h.Info = d.Bytes()
	if !d.Complete() || h.Peer.Session != h.other.session {
		return h.Refuse(refusal(Declined, "the address of %s belongs to another process", h.Stream))
	}
	return nil
}

const secretAdvice = "set the same SERRY_SECRET on all ranks, engines and masters, or list it in their SERRY_SECRET_FILE"

func (h *handshake) wrongKey() error {
	advice := secretAdvice
	if _, unix := h.Conn.(*net.UnixConn); unix && h.Kind >= kindCalls { // over TCP, that difference has its own refusal
		advice += ", and the same SERRY_ENCRYPT"
	}
	mine, other := cmp.Or(h.mine.name, h.Conn.LocalAddr().String()), cmp.Or(h.other.name, h.Conn.RemoteAddr().String())
	if h.mine.keyed == h.other.keyed {
		return refusal(WrongKey, "authentication failed: %s has another key than %s; %s", other, mine, advice)
	}
	if h.other.keyed {
		mine, other = other, mine
	}
	return refusal(WrongKey, "authentication failed: %s has no key, but %s has one; %s", other, mine, advice)
}

// opening describes a stream that a dialler wants.
type opening struct {
	life       context.Context // see Stream.ctx
	own        *credentials
	kind       Kind
	want       [16]byte // a session or an endpoint, or zero for any
	serverName string   // the name or address that a certificate must have
}

func hostOf(conn net.Conn) string {
	host, _, _ := net.SplitHostPort(conn.RemoteAddr().String())
	return host
}

// openOnce is open for a caller that has only one connection, and so can try only the first key.
func (cfg *ChannelConfig) openOnce(ctx context.Context, o opening, conn net.Conn) (*Stream, error) {
	used := cfg.keyring()
	if len(used) == 0 {
		_ = conn.Close()
		return nil, errNoLongSecret
	}
	return cfg.open(ctx, o, conn, used[0])
}

// open runs the dialler's side of TLS, if the channel uses that, and of the handshake. It gives up when ctx ends, and closes the
// connection if it fails.
func (cfg *ChannelConfig) open(ctx context.Context, o opening, conn net.Conn, key []byte) (*Stream, error) {
	if _, tcp := conn.(*net.TCPConn); tcp && cfg.UsesTLS() {
		secure, err := cfg.dialTLS(ctx, conn, key, o.serverName)
		if err != nil {
			_ = conn.Close()
			return nil, err
		}
		conn = secure
	}
	s := newStream(o.life, conn)
	s.Kind = o.kind
	limit := cfg.HandshakeTime()
	if d, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(d))
	}
	s.Within(limit)
	stop := context.AfterFunc(ctx, func() { expire(s.Conn) })
	err := (&handshake{Stream: s, own: o.own, keys: [][]byte{key}}).dial(o.want)
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		abort(s.Conn)
		return nil, err
	}
	return s, nil
}

func (h *handshake) dial(want [16]byte) error {
	if err := h.sendHello(want); err != nil {
		return err
	}
	if err := h.receiveHello(); err != nil {
		return err
	}
	if h.other.channel != h.mine.channel {
		return refusal(NotHere, "%s belongs to another job", h.Stream)
	}
	if err := h.sendProof("dialler"); err != nil {
		return err
	}
	if err := h.receiveProof("acceptor"); err != nil {
		return err
	}
	if want != [16]byte{} && want != h.Peer.Session && want != h.Peer.Nonce {
		return refusal(NotHere, "%s is process %x; process %x no longer listens there", h.Stream, h.Peer.Session, want)
	}
	h.ID, h.proved = h.mine.challenge, true
	return nil
}

// accept runs the acceptor's side. used says how the connection is encrypted. greeted is called
// once the hello has named a channel.
func (s *Stream) accept(e *Endpoint, used protection, greeted func()) (*Channel, error) {
	h := &handshake{Stream: s}
	if err := h.receiveHello(); final(err) {
		return nil, s.Refuse(err) // the refusal's header tells the dialler our version
	} else if err != nil {
		return nil, err
	}
	s.Within(HandshakeTime)
	if _, err := PeerPID(s.Conn); err != nil {
		return nil, s.Refuse(err)
	}
	c, err := e.find(h.other.channel, h.other.want)
	if err != nil {
		return nil, s.Refuse(err)
	}
	greeted()
	s.Within(c.cfg.HandshakeTime())
	s.ctx, s.Kind, s.ID, h.own = c.tasks.ctx, h.other.kind, h.other.challenge, &c.credentials
	h.keys = c.cfg.keyring()
	if err := c.admit(s, h.other.session, used); err != nil {
		return nil, s.Refuse(err)
	}
	if err := h.sendHello(h.other.session); err != nil {
		return nil, err
	}
	if err := h.receiveProof("dialler"); err != nil {
		return nil, err
	}
	s.proved = true
	return c, h.sendProof("acceptor")
}

// OpenGuestStream is Channel.OpenStream for a process without an endpoint. Only the ID, the name, the keys and TLS of cfg are used.
func OpenGuestStream(ctx context.Context, conn net.Conn, cfg ChannelConfig, kind Kind, session [16]byte) (*Stream, error) {
	own := newCredentials(cfg.ID, Address{Session: random(), Name: cfg.Name}, nil)
	return cfg.openOnce(ctx, opening{life: ctx, own: &own, kind: kind, want: session, serverName: hostOf(conn)}, conn)
}
