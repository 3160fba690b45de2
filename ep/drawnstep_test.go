package ep

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/serry-project/serry/ep/internal/pace"
	"github.com/serry-project/serry/ep/route"
)

const (
	drawnExperts = 12
	drawnTokens  = 24
	unheldExpert = drawnExperts - 1 // no rank holds it in a step with ReasonUncovered
)

// drawnStep is one step of a drawnRank. Its calls do nothing once it has ended.
type drawnStep struct {
	*drawnRank
	name    string
	reason  Reason // why the step must fail if its culprit takes part
	culprit int
	early   bool // the culprit makes its mistake before Recv, where there is a choice

	layer   *Buffer
	batch   batch
	output  *Output
	stream  context.Context
	h       Handle
	inPlace bool

	received, ended bool
}

// makes reports whether this rank must make the mistake.
func (s *drawnStep) makes(reason Reason) bool { return s.reason == reason && s.culprit == s.Rank }

func (r *drawnRank) drawStep(name string, shared, own *rand.Rand) *drawnStep {
	size := len(r.hosts())
	s := &drawnStep{drawnRank: r, name: name, culprit: shared.IntN(size), early: shared.IntN(2) == 0}
	const mistakes = reasonDetours // the reasons before it
	if reason := Reason(shared.IntN(4 * int(mistakes))); reason < mistakes && reason != ReasonConfig {
		s.reason = reason // only New can fail with ReasonConfig
	}
	if s.reason == ReasonMismatch && r.sinceJoin < 2 {
		s.early = false // a joiner with another Config would be evicted
	}
	cfg := Config{Experts: drawnExperts, TopK: 4, MaxTokens: drawnTokens, Align: 4, Quiet: true,
		Hidden: []int{8, 40, 260}[shared.IntN(3)], DType: []DType{F32, BF16, F16}[shared.IntN(3)],
		Layout: Layout(min(shared.IntN(5), 3)), Policy: Policy(shared.IntN(3)), FP8: shared.IntN(4) == 0,
		Placement: must(route.Contiguous(drawnExperts, size, 1+shared.IntN(3))),
		GPU:       r.buf.cfg.GPU, Device: r.buf.cfg.Device}
	cfg.Extra[1], cfg.Renormalise = 3*shared.IntN(2), cfg.Layout != PerRank && shared.IntN(2) == 0
	s.misconfigure(&cfg)
	if s.reason == ReasonNone && s.early { // the culprit is only slow
		speeds := slices.Repeat([]int{pace.Full}, size)
		speeds[s.culprit] = 20
		cfg.Placement.Shares = pace.Shares(cfg.Placement, speeds, make([]int64, drawnExperts))
	}
	s.layer, s.inPlace = must(r.buf.Derive(cfg)), !cfg.FP8 && own.IntN(2) == 0
	s.layer.SetLayer(shared.IntN(59) - 1)
	tokens := []int{0, 1, 9, drawnTokens}[own.IntN(4)]
	if s.makes(ReasonTooManyTokens) {
		tokens = drawnTokens + 1
	} else if s.culprit == r.Rank {
		tokens = max(tokens, 1)
	}
	s.batch = randomBatch(own.Uint64(), 0, 0, &cfg, tokens)
	return s
}

// misconfigure prepares the mistakes that need a certain Config.
func (s *drawnStep) misconfigure(cfg *Config) {
	switch s.reason {
	case ReasonUncovered:
		cfg.Uncovered, cfg.Placement = Error, must(route.Contiguous(drawnExperts, len(s.hosts()), 3))
		cfg.Policy = min(cfg.Policy, Rerun)
		cfg.Placement.Partial, cfg.Placement.Replicas[unheldExpert] = true, nil
	case ReasonOverflow, ReasonMemory:
		cfg.Layout = Padded
	}
	if s.reason == ReasonMemory {
		cfg.Hidden, cfg.DType, cfg.FP8 = 1024, F32, false
	}
	switch {
	case s.makes(ReasonOverflow):
		cfg.BlockRows = 1
	case s.makes(ReasonMemory):
		cfg.BlockRows = maxEntries / len(cfg.Placement.Resident(s.Rank))
	case s.makes(ReasonMismatch) && s.early:
		cfg.Hidden++
	}
}

// spoil makes the mistakes that are in the batch.
func (s *drawnStep) spoil(in *Batch) {
	for i, e := range in.Experts {
		if s.reason == ReasonUncovered && e == unheldExpert {
			in.Experts[i] = 0
		}
	}
	if s.culprit != s.Rank {
		return
	}
	own := int32(s.layer.residents[0])
	switch s.reason {
	case ReasonInvalidExpert:
		in.Experts[0] = drawnExperts
	case ReasonUncovered:
		in.Experts[0] = unheldExpert
	case ReasonShape:
		in.Weights = in.Weights[1:]
	case ReasonDType:
		in.X.DType = map[DType]DType{F32: F16, F16: BF16, BF16: F16}[in.X.DType]
	case ReasonInput:
		in.Invalid = errors.New("bad request")
	case ReasonStaleRouting:
		in.Routing = &Routing{experts: in.Experts}
	case ReasonOverflow:
		in.Experts[0], in.Experts[1] = own, own
	case ReasonCorrupt: // the rank gets a row for an expert that it does not know
		in.Experts[0], s.layer.local[own] = own, -1
	}
}

func (s *drawnStep) start() (err error) {
	in := batchOf(s.layer, s.batch)
	s.spoil(&in)
	s.stream, s.output = s.ctx, outputOf(&s.layer.cfg, s.batch)
	if s.onGPU() {
		s.stream = gpuOf(s.layer).add(s.ctx, &in, s.output)
	}
	s.h, err = s.layer.StartDispatchBatch(s.stream, in)
	return err
}

func (s *drawnStep) recv() error {
	if s.early && s.makes(ReasonReleased) {
		s.release()
	}
	failsFirst := s.early && s.makes(ReasonFailed)
	if s.ended || s.received || failsFirst {
		return nil
	}
	s.received = true
	if err := s.h.Recv(s.stream); err != nil {
		return s.end(Report{}, err)
	}
	return nil
}

func (s *drawnStep) release() {
	s.h.Release()
	s.ended = true
}

func (s *drawnStep) combine() error {
	if err := s.recv(); err != nil || s.ended {
		return err
	}
	switch {
	case s.makes(ReasonReleased):
		s.release()
		return nil
	case s.makes(ReasonFailed):
		return s.end(Report{}, s.h.Fail(s.stream, errors.New("no weights")))
	case s.makes(ReasonMismatch):
		must(0, s.h.PrepareCombine(CombineOptions{Hidden: s.layer.cfg.Hidden + 1}))
		s.output.YTensor = encode(s.layer.cfg.DType, make([]float32, len(s.batch.x)+s.h.Tokens()))
		if s.onGPU() {
			s.output.YTensor.Data = gpuOf(s.layer).tensor(s.output.YTensor.Data)
		}
		return s.h.StartCombineTensor(s.stream, must(s.h.YTensor()), nil)
	}
	y := s.h.XTensor()
	if !s.inPlace {
		y = must(s.h.YTensor())
	}
	if s.h.Err() == nil {
		must(0, runExperts(s.layer, s.h, y))
	}
	return s.h.StartCombineTensor(s.stream, y, nil)
}

func (s *drawnStep) result() error {
	if s.ended {
		return nil
	}
	return s.end(s.h.Result(s.stream, s.output))
}

// end checks the outcome of the step, and prints it.
func (s *drawnStep) end(report Report, err error) error {
	defer s.release()
	outcome, err := s.judge(report, err)
	if err != nil {
		return fmt.Errorf("%s, in which rank %d has drawn %q: %w", s.name, s.culprit, s.reason, err)
	}
	fmt.Fprintf(s.out, "%s: %s\n", s.name, outcome)
	return nil
}

func (s *drawnStep) judge(report Report, err error) (outcome string, _ error) {
	routed, _ := s.h.Active()
	poisoned, _ := errors.AsType[*ErrPoisoned](err)
	mismatch, _ := errors.AsType[*ErrMismatch](err)
	lost, _ := errors.AsType[*RankLost](err)
	switch {
	case poisoned != nil && poisoned.Rank == s.culprit && poisoned.Reason == s.reason:
		return s.reason.String(), nil
	case mismatch != nil && s.reason == ReasonMismatch:
		return fmt.Sprint("mismatch, ", mismatch), nil
	case lost != nil && s.layer.cfg.Policy != Continue:
		return fmt.Sprint("lost, ", lost.Lost, lost.Epoch), nil
	case err != nil:
		return "", fmt.Errorf("failed without a cause: %w", err)
	case s.reason != ReasonNone && report.Active.Has(s.culprit):
		return "", errors.New("it has not failed")
	case routed != report.Active && s.layer.cfg.Policy != Continue:
		return "", errors.New("it has not reported a loss")
	}
	if hosts, count := numberHosts(s.hosts(), routed); count > 1 && s.options().AnyOrder {
		summedHosts.Store(s.layer.cfg.Placement, hosts)
		defer summedHosts.Delete(s.layer.cfg.Placement)
	}
	outcome = fmt.Sprint("right, ", report.Epoch, report.Seq, routed, report.Active)
	return outcome, checkOutput(s.layer, s.batch, s.output, routed, report.Active)
}

// numberHosts numbers the hosts in the order of their lowest active ranks.
func numberHosts(hosts []int, active route.Ranks) (numbers []int, count int) {
	var seen []int
	numbers = make([]int, len(hosts))
	for _, rank := range active.Slots() {
		if !slices.Contains(seen, hosts[rank]) {
			seen = append(seen, hosts[rank])
		}
		numbers[rank] = slices.Index(seen, hosts[rank])
	}
	return numbers, len(seen)
}
