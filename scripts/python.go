//go:build ignore

package main

import (
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// venv is the Python that make python leaves. The Go tests that run torch programs find it, too.
const venv = "build/venv/bin/python"

// installed is there when make python has done all that it does: what cannot be imported then is a fault.
const installed = "build/venv/.ours"

// notHere is the code with which scripts end when this machine lacks what they need. Their last line says what.
const notHere = 3

// script is a step that is a script of ours.
func (s *step) script(name string, args ...string) result {
	last := &lastLine{to: out}
	err := s.command(last, nil, name, args...)
	if exit := new(exec.ExitError); errors.As(err, &exit) && exit.ExitCode() == notHere {
		return skip("%s", last.text)
	}
	if err != nil {
		return fail("%s: %v: %s", name, err, last.text)
	}
	return pass()
}

// lastLine passes on what is written, and keeps the last line.
type lastLine struct {
	to   io.Writer
	text string
	part bool // the line is not at its end
}

func (l *lastLine) Write(p []byte) (int, error) {
	for line := range strings.Lines(string(p)) {
		if text := strings.TrimSpace(line); l.part {
			l.text += text
		} else if text != "" {
			l.text = text
		}
		l.part = !strings.HasSuffix(line, "\n")
	}
	return l.to.Write(p)
}

func python(s *step) result { return s.script("scripts/python.sh") }

func pyLint(s *step) result { return s.script("scripts/pylint.sh") }

func wheels(s *step) result {
	if _, err := os.Stat(installed); err != nil {
		return skip("there is no %s (make python)", venv)
	}
	return s.script("scripts/wheels.sh")
}

func torches(s *step) result {
	if _, err := os.Stat(venv); err != nil {
		return skip("there is no %s (make python)", venv)
	}
	return s.script(venv, "scripts/torches.py")
}

func pyTest(s *step) result { return s.pytest("not long") }

func pyLong(s *step) result { return s.pytest("long") }

// pytest runs the tests of the Python packages that have these marks.
func (s *step) pytest(marks string) (r result) {
	if _, err := os.Stat(installed); err != nil {
		return skip("%s has no serry (make python)", venv)
	}
	end := time.Now().Add(s.budget)
	for _, dir := range []string{"bindings/python/tests", "bindings/mooncake/tests"} {
		s.budget = time.Until(end)
		report, err := filepath.Abs("build/pytest-" + filepath.Base(filepath.Dir(dir)) + ".xml")
		if err != nil {
			return fail("%v", err)
		}
		os.Remove(report)
		err = s.command(out, nil, venv, "-m", "pytest", "--rootdir", dir, "-m", marks, "-p", "no:cacheprovider", "-o", "faulthandler_timeout=120", "--durations", "5", "--junitxml", report, dir)
		counted, missing := readJUnit(report)
		if missing != nil {
			r.add(fail("%s: %v", dir, errors.Join(err, missing)))
			continue
		}
		if exit := new(exec.ExitError); err != nil && counted.failed == 0 && !(errors.As(err, &exit) && exit.ExitCode() == noTests) {
			counted.add(fail("%s: %v", dir, err))
		}
		r.add(counted)
	}
	return r
}

// noTests is what pytest ends with when no test has the marks.
const noTests = 5

// readJUnit counts the tests of a report, each of which has passed unless it says otherwise.
func readJUnit(name string) (r result, err error) {
	text, err := os.ReadFile(name)
	if err != nil {
		return r, err
	}
	type outcome struct {
		Message string `xml:"message,attr"`
	}
	var report struct {
		Cases []struct {
			Class   string   `xml:"classname,attr"`
			Name    string   `xml:"name,attr"`
			Failure *outcome `xml:"failure"`
			Error   *outcome `xml:"error"`
			Skipped *outcome `xml:"skipped"`
		} `xml:"testsuite>testcase"`
	}
	if err := xml.Unmarshal(text, &report); err != nil {
		return r, fmt.Errorf("%s: %w", name, err)
	}
	for _, c := range report.Cases {
		id := strings.TrimPrefix(c.Class+"."+c.Name, ".")
		switch {
		case c.Failure != nil || c.Error != nil:
			r.add(fail("%s", id))
		case c.Skipped != nil:
			r.add(skip("%s: %s", id, c.Skipped.Message))
		default:
			r.passed++
		}
	}
	return r, nil
}
