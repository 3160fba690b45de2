package transfer

import (
	"context"
	"time"

	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/internal/transport/peernet"
)

func init() {
	engineport.Handle = func(engine any, handler func(context.Context, []byte) ([]byte, error)) {
		engine.(*Engine).channel.Handle(methodPort, func(ctx context.Context, _ peernet.Address, request []byte) ([]byte, error) {
			return handler(ctx, request)
		})
	}
	engineport.Call = func(ctx context.Context, peer any, request []byte) ([]byte, error) {
		return peer.(*Peer).call(ctx, methodPort, request)
	}
	engineport.Transfer = func(ctx context.Context, peer any, requests []Request, patience engineport.Patience) error {
		o := BatchOptions{Timeout: engineport.MaxTransfer, UnregisteredLocal: true}
		return peer.(*Peer).transfer(ctx, requests, o, patience)
	}
	engineport.Silence = func(peer any, op Op) (time.Duration, bool) { return peer.(*Peer).silence(op) }
	engineport.Age = func(ctx context.Context, peer any, keys []Key) (time.Duration, error) {
		return peer.(*Peer).age(ctx, keys)
	}
}
