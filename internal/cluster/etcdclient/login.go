package etcdclient

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// login holds the token of one connection and renews it when it has expired. The etcd client's own renewal sends the expired
// token along with the password. etcd 3.4 refuses that, and the client then tries again until its deadline.
type login struct {
	user     string
	password func() string
	token    atomic.Pointer[string] // nil before the first login
	renewing chan struct{}          // a lock, as a channel so that waiting for it can be cancelled
}

// loginOptions makes one connection log in before its first call, and again whenever its token has expired.
func loginOptions(user string, password func() string) []grpc.DialOption {
	l := &login{user: user, password: password, renewing: make(chan struct{}, 1)}
	return []grpc.DialOption{grpc.WithPerRPCCredentials(l), grpc.WithChainUnaryInterceptor(l.intercept)}
}

func isLoginCall(method string) bool { return strings.HasSuffix(method, "/Authenticate") }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (l *login) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	info, _ := credentials.RequestInfoFromContext(ctx)
	if token := l.token.Load(); token != nil && *token != "" && !isLoginCall(info.Method) {
		return map[string]string{rpctypes.TokenFieldNameGRPC: *token}, nil
	}
	return nil, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (l *login) RequireTransportSecurity() bool { return false }

// intercept logs in before the first call. If a call is refused because its token is stale, it logs in again and repeats the call.
func (l *login) intercept(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	token := l.token.Load()
	if token != nil || isLoginCall(method) {
		err := invoke(ctx, method, req, reply, cc, opts...)
		e := rpctypes.Error(err)
		stale := errors.Is(e, rpctypes.ErrInvalidAuthToken) || errors.Is(e, rpctypes.ErrAuthOldRevision) || errors.Is(e, rpctypes.ErrUserEmpty)
		if !stale || isLoginCall(method) {
			return err
		}
	}
	if err := l.renew(ctx, cc, token); err != nil {
		return err
	}
	return invoke(ctx, method, req, reply, cc, opts...)
}

// renew replaces the token old, unless another call has done so already.
func (l *login) renew(ctx context.Context, cc *grpc.ClientConn, old *string) error {
	select {
	case l.renewing <- struct{}{}:
		defer func() { <-l.renewing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if l.token.Load() != old {
		return nil
	}
	request := &etcdserverpb.AuthenticateRequest{Name: l.user, Password: l.password()}
	answer, err := etcdserverpb.NewAuthClient(cc).Authenticate(ctx, request, grpc.WaitForReady(true))
	if err != nil && !errors.Is(rpctypes.Error(err), rpctypes.ErrAuthNotEnabled) {
		return err
	}
	token := answer.GetToken()
	l.token.Store(&token)
	return nil
}
