package engine

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
	"github.com/serry-project/serry/examples/moe/internal/sample"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
)

const (
	ranks    = 4
	patience = 2 * time.Minute
)

func TestMain(m *testing.M) { harness.Main(m, map[string]harness.Program{"rank": rankProgram}) }

// testConfig has one request for each rank, which runs until the test ends.
func testConfig() Config {
	cfg := Config{Replicas: 2, Slots: DefaultSlots(8, ranks, 2), Balance: true, Limits: sched.Limits{Rows: 16, PrefillRows: 16, PageTokens: llm.PageTokens}}
	for i := range ranks {
		cfg.Requests = append(cfg.Requests, sched.Spec{
			ID: uint64(i), Prompt: []int32{1, 2, int32(i)}, MaxTokens: 30000, Sampling: sample.Params{Temperature: 1, Seed: uint64(i)},
		})
	}
	return cfg
}

// tokenPrinter prints each token as a line of JSON.
type tokenPrinter struct{ *json.Encoder }

func (tokenPrinter) Scheduled(*sched.State, *Planned) {}

func (p tokenPrinter) Stepped(_ *sched.State, r *Report) {
	for _, t := range r.Tokens {
		_ = p.Encode(t)
	}
}

// saboteur breaks a rank's experts before its 20th step.
type saboteur struct {
	Observer
	model *llm.Model
	how   string
}

func (s saboteur) Scheduled(state *sched.State, _ *Planned) {
	switch {
	case state.Step < 20:
	case s.how == "error":
		s.model.NewExpertStore() // takes all experts out of the model
	case s.how == "panic":
		s.model.FFN = -1
	}
}

// rankProgram takes the model's folder, the rendezvous folder, the rank, its address, and whether it is a replacement.
// A further argument says how its experts break.
func rankProgram(args []string, out io.Writer) error {
	ctx, cancel := context.WithTimeout(context.Background(), 2*patience)
	defer cancel()
	rank, _ := strconv.Atoi(args[2])
	cfg := testConfig()
	m, err := Load(args[0], rank, ranks, cfg.Replicas)
	if args[4] == "true" {
		m, err = LoadWithoutExperts(args[0])
	}
	if err != nil {
		return err
	}
	store, err := rendezvous.Open(ctx, "file://"+args[1])
	if err != nil {
		return err
	}
	w, err := pg.Join(ctx, pg.Config{Rank: rank, Size: ranks, Store: store, Listen: args[3], Rejoin: args[4] == "true", HeartbeatLimit: 20 * time.Second})
	if err != nil {
		return err
	}
	var observer Observer = tokenPrinter{json.NewEncoder(out)}
	if len(args) > 5 {
		observer = saboteur{observer, m, args[5]}
		defer func() { // the harness fails a test whose process prints a panic
			if p := recover(); p != nil {
				log.Fatal(p)
			}
		}()
	}
	_, err = Run(ctx, w, m, cfg, Input{}, observer)
	return err
}

// Two ranks run in each of two network namespaces. Rank 0 is killed and replaced, and no bit of any logit changes.
func TestTwoHosts(t *testing.T) {
	hosts, model, store := harness.Hosts(t, 2), t.TempDir(), t.TempDir()
	llmtest.WriteModel(t, model, llmtest.Options{Context: 32768})
	var procs []*harness.Proc
	start := func(rank int, rejoin bool) *harness.Proc {
		host := hosts[rank/2]
		p := harness.Start(t, fmt.Sprint("rank ", rank), "rank", []string{model, store, fmt.Sprint(rank), host.IP, fmt.Sprint(rejoin)}, host.In())
		procs = append(procs, p)
		return p
	}
	// await waits for a new token of request 0, whose owner is or is not rank 0.
	await := func(p *harness.Proc, atRank0 bool) {
		_, err := p.Find(p.Count()+20, patience, func(line string) bool {
			return strings.Contains(line, `"request":0,`) && strings.Contains(line, `"owner":0`) == atRank0
		})
		require.NoError(t, err)
	}
	for rank := range ranks {
		start(rank, false)
	}
	await(procs[3], true)
	procs[0].Signal(syscall.SIGKILL)
	await(procs[3], false)
	await(start(0, true), false)
	sent, err := hosts[1].Sent()
	require.NoError(t, err)
	require.Greater(t, sent, uint64(10000), "rows cross between the hosts")
	requireReference(t, model, procs)
}

func TestBrokenExpertsCostOneRank(t *testing.T) {
	model := t.TempDir()
	llmtest.WriteModel(t, model, llmtest.Options{Context: 32768})
	for how, want := range map[string]string{"error": llm.ErrNotResident.Error(), "panic": "slice bounds out of range"} {
		t.Run(how, func(t *testing.T) {
			store := t.TempDir()
			var procs []*harness.Proc
			for rank, fault := range [ranks]string{how} {
				args := []string{model, store, fmt.Sprint(rank), "127.0.0.1", "false", fault}
				procs = append(procs, harness.Start(t, fmt.Sprint("rank ", rank), "rank", args))
			}
			code, _ := procs[0].Wait(patience)
			require.Positive(t, code)
			require.Contains(t, procs[0].Stderr(), want)
			for _, p := range procs[1:] {
				_, err := p.Find(p.Count()+40, patience, func(line string) bool { return strings.Contains(line, `"request":0,`) })
				require.NoError(t, err)
			}
			requireReference(t, model, procs)
		})
	}
}

// requireReference kills the ranks, and compares their tokens and logits with those of one process.
func requireReference(t *testing.T, model string, procs []*harness.Proc) {
	var tokens []Token
	last := make([]int, ranks)
	for _, p := range procs {
		p.Signal(syscall.SIGKILL)
		for _, line := range p.Lines() {
			var token Token
			if json.Unmarshal([]byte(line), &token) == nil { // the last line may be cut off
				tokens = append(tokens, token)
				last[token.Request] = max(last[token.Request], token.Pos)
			}
		}
	}
	whole, err := llm.Load(model, nil)
	require.NoError(t, err)
	for i, spec := range testConfig().Requests {
		spec.MaxTokens = last[i] + 1
		want, hashes, err := Reference(t.Context(), whole, spec)
		require.NoError(t, err)
		require.Greater(t, len(want), 10)
		for _, token := range tokens {
			if token.Request == spec.ID {
				require.Equal(t, want[token.Pos], token.Token)
				require.Equal(t, hashes[token.Pos], token.Hash)
			}
		}
	}
}
