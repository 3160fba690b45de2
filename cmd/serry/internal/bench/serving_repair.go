package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/progress"
)

const repairTimeout = 10 * time.Minute

// timedStep is a step as the server reported it.
type timedStep struct {
	end  time.Time
	took time.Duration // the time since the end of the previous step, if a stream was open then
	rows int
}

func byRows(steps []timedStep) stepTimes {
	times := stepTimes{}
	for _, s := range steps {
		times[s.rows] = append(times[s.rows], s.took)
	}
	return times
}

// repairStep is a step during a repair, along with the normal times of steps with as many rows.
type repairStep struct {
	Took   time.Duration `json:"step_ns"`
	Rows   int           `json:"rows"`
	Before time.Duration `json:"normal_before_ns"` // on all workers, before the kill
	After  time.Duration `json:"normal_after_ns"`  // on the survivors, after the repair
}

func (s repairStep) slowdown() float64 { return float64(s.Took) / float64(s.Before) }

// repairReport is the result of one kill without a replacement, after which the survivors restore the lost replicas of experts.
type repairReport struct {
	Workers   int           `json:"workers"`
	Streams   int           `json:"streams"`
	Repair    time.Duration `json:"repair_ns"` // the time from the kill until the server can survive another
	Steps     []repairStep  `json:"steps"`     // all steps that overlap with that time
	Tokens    int           `json:"tokens"`
	Differing int           `json:"differing_tokens"`
}

// normalSteps times steps without a failure, both with and without concurrent prefills.
func (l killLoad) normalSteps(ctx context.Context) (streams [][]streamedToken, normal stepTimes, err error) {
	l.server.takeSteps()
	if streams, err = l.run(ctx, nil); err != nil {
		return nil, nil, err
	}
	if _, err = l.survivors().run(ctx, l.prefills); err != nil {
		return nil, nil, err
	}
	return streams, byRows(l.server.takeSteps()), nil
}

// measureRepair kills a worker that is not replaced, and keeps streams open until the others have restored its replicas.
func measureRepair(ctx context.Context, o Options, cfg ServingConfig, line *progress.Line) (*repairReport, error) {
	line.Keep("starting the server on %d workers without replacements", killWorkers)
	s, err := startSerry(ctx, o, cfg, killWorkers, "--no-replace")
	if err != nil {
		return nil, err
	}
	defer s.stop()
	report, err := killLoad{s, s.client(), killStreams}.repair(ctx, line)
	if err != nil {
		return nil, s.explain(err)
	}
	return report, nil
}

func (l killLoad) repair(ctx context.Context, line *progress.Line) (*repairReport, error) {
	line.Say("timing steps before the kill")
	if _, err := l.run(ctx, nil); err != nil { // the first steps fault in weights and buffers
		return nil, err
	}
	reference, before, err := l.normalSteps(ctx)
	if err != nil {
		return nil, err
	}

	line.Say("killing rank 0, and waiting for the repair")
	report, killed := &repairReport{Workers: killWorkers, Streams: l.streams}, time.Time{}
	kill := func(context.Context) (err error) {
		killed, err = l.server.kill(0)
		return err
	}
	for during := kill; l.server.repairedAt().IsZero(); during = nil {
		streams, err := l.run(ctx, during)
		if err != nil {
			return nil, err
		}
		if time.Since(killed) > repairTimeout {
			return nil, errors.New("it did not repair its replicas within " + repairTimeout.String())
		}
		k := analyzeKill(streams, reference, before, 0, killed)
		report.Tokens, report.Differing = report.Tokens+k.Tokens, report.Differing+k.Differing
	}
	steps, repaired := l.server.takeSteps(), l.server.repairedAt()
	report.Repair = repaired.Sub(killed)

	line.Say("timing steps after the repair")
	if err := l.server.awaitPlacement(ctx); err != nil {
		return nil, err
	}
	_, after, err := l.normalSteps(ctx)
	if err != nil {
		return nil, err
	}
	for _, s := range steps {
		if s.end.After(killed) && s.end.Add(-s.took).Before(repaired) {
			report.Steps = append(report.Steps, repairStep{s.took, s.rows, before.of(s.rows), after.of(s.rows)})
		}
	}
	return report, nil
}

// slowest returns the step that exceeds a normal one by the largest factor. There must be a step.
func (r *repairReport) slowest() repairStep {
	worst := r.Steps[0]
	for _, s := range r.Steps {
		if s.slowdown() > worst.slowdown() {
			worst = s
		}
	}
	return worst
}

// judge adds the times and any violation to a result.
func (r *repairReport) judge(res *Result) {
	if r.Differing > 0 {
		res.violate("during the repair, %d of %d tokens or their logits differ from the run without kills", r.Differing, r.Tokens)
	}
	res.figure("repair of one rank's experts", r.Repair)
	if len(r.Steps) > 0 {
		s := r.slowest()
		res.figure(fmt.Sprintf("slowest step during the repair (a normal step on %d workers: %s)", r.Workers, short(s.Before)), s.Took)
	}
}

func (r *repairReport) print(w io.Writer) {
	fmt.Fprintf(w, "  repair with %d streams: %.1f s and %d steps; %d of %d tokens differ\n", r.Streams, r.Repair.Seconds(), len(r.Steps), r.Differing, r.Tokens)
	if len(r.Steps) == 0 {
		return
	}
	var before, after []float64
	for _, s := range r.Steps {
		before, after = append(before, s.slowdown()), append(after, float64(s.Took)/float64(s.After))
	}
	s, t := r.slowest(), newSheet("steps meanwhile / a normal step of as many rows", "median", "max")
	t.add("on %d workers, before the kill\t%.2fx\t%.2fx (%.0f ms for %d rows)", r.Workers, middle(before), s.slowdown(), s.Took.Seconds()*1e3, s.Rows)
	t.add("on %d workers, after the repair\t%.2fx\t%.2fx", r.Workers-1, middle(after), slices.Max(after))
	t.print(w)
}
