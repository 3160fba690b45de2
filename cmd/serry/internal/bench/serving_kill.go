package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/base/progress"
)

// The load under which workers are killed.
const (
	killWorkers     = 4
	killStreams     = 8
	killTokens      = 24 // the number of tokens in each stream
	killAfterTokens = 4  // the kill comes once every stream has this many tokens
)

// killLoad sends the same streams to a server again and again.
type killLoad struct {
	server  *serryServer
	client  *servingClient
	streams int
}

// run sends all streams, and returns their tokens. It calls during, which may be nil, once every stream is decoding.
func (l killLoad) run(ctx context.Context, during func(context.Context) error) ([][]streamedToken, error) {
	streams := make([][]streamedToken, l.streams)
	var decoding atomic.Int32
	g, groupCtx := errgroup.WithContext(ctx)
	for i := range streams {
		req := completionRequest{Prompt: servingPrompt(i+1, shortPromptWords), MaxTokens: killTokens, Temperature: 0.8, Seed: i + 1}
		g.Go(func() (err error) {
			streams[i], err = l.client.stream(groupCtx, req, func(count int) {
				if count == killAfterTokens && int(decoding.Add(1)) == l.streams && during != nil {
					g.Go(func() error { return during(groupCtx) })
				}
			})
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	return streams, l.server.attachSteps(ctx, streams)
}

// survivors returns the load without one worker's streams.
func (l killLoad) survivors() killLoad {
	return killLoad{l.server, l.client, l.streams - l.streams/killWorkers}
}

// prefills sends prompts of several lengths, as many at a time as one worker has streams.
func (l killLoad) prefills(ctx context.Context) error {
	for i, words := range []int{3, 6, 12, 18, 24} {
		g, ctx := errgroup.WithContext(ctx)
		for j := range killStreams / killWorkers {
			g.Go(func() error {
				_, err := l.client.complete(ctx, completionRequest{Prompt: servingPrompt(100+10*i+j, words), MaxTokens: 1})
				return err
			})
		}
		if err := g.Wait(); err != nil {
			return err
		}
	}
	return nil
}

// calibrate records the reference tokens and the times of steps without a failure. After a kill the survivors decode fewer streams while
// they prefill the dead rank's requests, so it also times steps of those sizes.
func (l killLoad) calibrate(ctx context.Context) (reference [][]streamedToken, normal stepTimes, err error) {
	normal = stepTimes{}
	if _, err = l.run(ctx, nil); err != nil { // the first steps fault in weights and buffers
		return nil, nil, err
	}
	if reference, err = l.run(ctx, nil); err != nil {
		return nil, nil, err
	}
	normal.add(reference)
	for _, during := range []func(context.Context) error{nil, l.prefills, l.prefills, l.prefills} {
		streams, err := l.survivors().run(ctx, during)
		if err != nil {
			return nil, nil, err
		}
		normal.add(streams)
	}
	if len(normal) == 0 {
		return nil, nil, errors.New("it reported no steps")
	}
	return reference, normal, nil
}

// measureKills kills each rank in turn, at a random moment of a step, and waits until its replacement has its experts.
func measureKills(ctx context.Context, o Options, cfg ServingConfig, line *progress.Line) (*killReport, error) {
	line.Keep("starting the server on %d workers, and timing steps without kills", killWorkers)
	s, err := startSerry(ctx, o, cfg, killWorkers)
	if err != nil {
		return nil, err
	}
	defer s.stop()
	load := killLoad{s, s.client(), killStreams}
	reference, normal, err := load.calibrate(ctx)
	if err != nil {
		return nil, s.explain(err)
	}
	report := &killReport{Workers: killWorkers, Streams: killStreams}
	for i := range cfg.Kills {
		line.Say("kill %d of %d", i+1, cfg.Kills)
		rank, killed := i%killWorkers, time.Time{}
		streams, err := load.run(ctx, func(context.Context) (err error) {
			time.Sleep(rand.N(normal.of(killStreams) + 1))
			killed, err = s.kill(rank)
			return err
		})
		if err == nil {
			err = s.awaitWorkers(ctx)
		}
		if err == nil {
			err = s.awaitPlacement(ctx)
		}
		if err != nil {
			return nil, s.explain(fmt.Errorf("kill %d, of rank %d: %w", i+1, rank, err))
		}
		report.Kills = append(report.Kills, analyzeKill(streams, reference, normal, rank, killed))
	}
	return report, nil
}
