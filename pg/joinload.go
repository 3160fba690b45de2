package pg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/pg/internal/experts"
)

// preload makes a replacement load its experts while it is outside the world. It lasts for all attempts of
// one Join, and does nothing without Config.LoadExperts.
//
// Before each request for admission, the replacement asks the members for its experts. If it lacks any, the
// attempt ends with errMustLoad, so nothing of it remains while the program loads. The members' answers are
// not agreed on, and may be outdated by the time of the admission. The groups that the replacement inherits
// there are exact, so it compares again, and leaves at once if they differ.
type preload struct {
	loaded, wanted experts.Share
	invitations    []string      // from the members that answered, since the rendezvous may not outlast the load
	spent          time.Duration // in Config.LoadExperts
	withdrawals    int           // the admissions after which this process had to leave
}

var errMustLoad = errors.New("this rank's experts are not loaded")

// maxWithdrawals limits the losses that the members see of a replacement whose experts keep changing.
const maxWithdrawals = 3

// checkBeforeAdmission returns errMustLoad unless this process has the experts that the members expect.
// It finds one at the known addresses, and then asks all, because each knows only the groups that it is in.
func (l *preload) checkBeforeAdmission(ctx context.Context, p *process, known ...[]byte) error {
	if p.cfg.LoadExperts == nil {
		return nil
	}
	a, err := p.queryAnyMember(ctx, known)
	if err != nil {
		return err
	}
	answers, failures := make([]experts.Answer, len(a.Others)), make([]error, len(a.Others))
	var asking sync.WaitGroup
	for i, addr := range a.Others {
		asking.Go(func() {
			defer bug.Caught()
			answers[i], failures[i] = p.queryExperts(ctx, addr, 0)
		})
	}
	asking.Wait()
	if err := cmp.Or(failures...); err != nil {
		return err
	}
	l.wanted, l.invitations = a.Share, nil
	for i, addr := range a.Others {
		maps.Copy(l.wanted, answers[i].Share)
		l.invitations = append(l.invitations, p.identity.Invite(addr))
	}
	if l.isOutdated(p) {
		return errMustLoad
	}
	return nil
}

// queryAnyMember returns the first answer of a member, with the addresses of the others.
func (p *process) queryAnyMember(ctx context.Context, addrs [][]byte) (experts.Answer, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answers, failures := make(chan experts.Answer, len(addrs)), make([]error, len(addrs))
	var asking sync.WaitGroup
	for i, addr := range addrs {
		asking.Go(func() {
			defer bug.Caught()
			a, err := p.queryExperts(ctx, addr, queryMembers)
			failures[i] = err
			if a.Member {
				answers <- a
				cancel()
			}
		})
	}
	asking.Wait()
	if len(answers) == 0 {
		return experts.Answer{}, cmp.Or(cmp.Or(failures...), errs.ErrNotMember)
	}
	return <-answers, nil
}

func (p *process) queryExperts(ctx context.Context, addr []byte, flags uint32) (experts.Answer, error) {
	ctx, cancel := context.WithTimeout(ctx, max(bootstrap.LinkTime, p.cfg.HeartbeatLimit))
	defer cancel()
	b, err := p.mesh.Query(ctx, addr, uint32(p.rank)|flags)
	if err != nil {
		return experts.Answer{}, err
	}
	return experts.ParseAnswer(b)
}

// isOutdated reports whether something must be loaded, and logs it if that is not the first time.
func (l *preload) isOutdated(p *process) bool {
	names := l.loaded.Outdated(l.wanted)
	if len(names) > 0 && len(l.loaded) > 0 {
		p.log.Warn("the placement has changed since this rank began to load its experts", "names", names)
	}
	return len(names) > 0
}

// checkAfterAdmission leaves the world again, and returns an error, if this process has other experts than
// its groups expect.
func (l *preload) checkAfterAdmission(ctx context.Context, w *World) error {
	if w.proc.cfg.LoadExperts == nil {
		return nil
	}
	l.wanted = w.expertsOf(w.proc.rank)
	if !l.isOutdated(&w.proc) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, bootstrap.LinkTime)
	defer cancel()
	if err := w.Leave(ctx); err != nil {
		_ = w.Close()
	}
	l.withdrawals++
	if l.withdrawals < maxWithdrawals {
		return errMustLoad
	}
	return &JoinError{Rank: w.proc.rank, Err: fmt.Errorf("this rank's experts changed just before each "+
		"of %d admissions: change the placement less often, and restart this process", l.withdrawals)}
}

// load has the program load what the last check has found missing, and prepares cfg for the next attempt.
func (l *preload) load(cfg *Config) error {
	begin := time.Now()
	if err := cfg.loadOutdated(l.loaded, l.wanted); err != nil {
		return &JoinError{Rank: cfg.Rank, Err: err}
	}
	l.spent += time.Since(begin)
	if len(l.invitations) > 0 {
		cfg.Peers = l.invitations
	}
	return nil
}

// postpone returns a context whose deadline is later than that of ctx by d. Cancelling ctx cancels it.
func postpone(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	if !ok || errors.Is(ctx.Err(), context.Canceled) {
		return ctx, func() {}
	}
	later, cancel := context.WithDeadline(context.WithoutCancel(ctx), deadline.Add(d))
	stop := context.AfterFunc(ctx, func() {
		if errors.Is(ctx.Err(), context.Canceled) {
			cancel()
		}
	})
	return later, func() {
		stop()
		cancel()
	}
}
