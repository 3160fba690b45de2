package mooncake

import (
	"bytes"
	"context"
	"encoding/binary"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/transfer"
)

// notificationTag starts a notification between serry engines, whose format is: notificationTag | u32 length of the name | name | message.
const notificationTag = "\x00mooncake"

// MaxNotification is the largest total size of a notification's name and message, in bytes.
const MaxNotification = min(tcpproto.MaxNotification, transfer.MaxNotification-len(notificationTag)-4)

func encodeNotification(n *tcpproto.Notification) []byte {
	return append(append(binary.LittleEndian.AppendUint32([]byte(notificationTag), uint32(len(n.Name))), n.Name...), n.Message...)
}

// decodeNotification reverses encodeNotification. It also accepts a plain notification of package transfer, and uses its sender as the
// name.
func decodeNotification(n transfer.Notification) tcpproto.Notification {
	if b, ok := bytes.CutPrefix(n.Message, []byte(notificationTag)); ok && len(b) >= 4 {
		if size, b := uint64(binary.LittleEndian.Uint32(b)), b[4:]; size <= uint64(len(b)) {
			return tcpproto.Notification{Name: string(b[:size]), Message: string(b[size:])}
		}
	}
	return tcpproto.Notification{Name: n.From, Message: string(n.Message)}
}

// Notifications returns the notifications that have arrived since the last call. It does not wait.
func (e *Engine) Notifications() []tcpproto.Notification {
	all := e.host.takeNotifications()
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	for range maxQueued {
		n, err := e.native.Notification(ended)
		if err != nil {
			break
		}
		all = append(all, decodeNotification(n))
	}
	return all
}
