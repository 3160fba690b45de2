package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/cluster"
	"github.com/serry-project/serry/examples/moe/internal/openai"
	"github.com/serry-project/serry/examples/moe/internal/page"
	"github.com/serry-project/serry/internal/testing/browsertest"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"
)

var screenshot = flag.String("screenshot", "", "a PNG file for a picture of the page after the kill")

const markup = `<img src=x onerror="document.title='run'"><b>&amp; 東京`

// browser drives the page.
type browser struct {
	t   *testing.T
	ctx context.Context
}

func newBrowser(t *testing.T) *browser { return &browser{t, browsertest.Open(t)} }

func (b *browser) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	require.NoError(b.t, chromedp.Do(b.ctx, steps...))
}

// eval returns the value of a JavaScript expression as text.
func (b *browser) eval(expression string) string {
	b.t.Helper()
	text, err := chromedp.Run(b.ctx, chromedp.Evaluate[string]("String("+expression+")"))
	require.NoError(b.t, err, expression)
	return text
}

// await waits until the text of some element that matches a selector contains want.
func (b *browser) await(selector, want string) {
	b.t.Helper()
	expression := fmt.Sprintf("[...document.querySelectorAll(%q)].some(e => e.textContent.includes(%q))", selector, want)
	for end := time.Now().Add(time.Minute); b.eval(expression) != "true"; time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			b.t.Fatalf("no %s contains %q; the page says:\n%s", selector, want, b.eval("document.body.innerText"))
		}
	}
}

// open loads a page, and reaches the chat's text box with the keyboard.
func (b *browser) open(url string) {
	b.do(chromedp.Navigate(url), chromedp.KeyEvent(kb.Tab+kb.Tab))
	require.Equal(b.t, "prompt", b.eval("document.activeElement.id"))
}

func TestPage(t *testing.T) {
	b := newBrowser(t)
	t.Run("kill", func(t *testing.T) { testPageThroughAKill(&browser{t, b.ctx}) })
	t.Run("chat", func(t *testing.T) { testPageChat(&browser{t, b.ctx}) })
}

func testPageThroughAKill(b *browser) {
	t := b.t
	server, url := startServer(t, "--model", "../../weights/model.safetensors", "--served-model-name", markup, "--kv-memory", "32MiB")
	b.open(url)
	b.await("#model", markup)
	b.await("#state", "can survive")
	b.await("#summary", "Epoch 1,")
	pid, err := strconv.Atoi(b.eval(`document.querySelector("#ranks td:nth-child(3)").textContent`))
	require.NoError(t, err)
	require.Equal(t, events(t, server, "worker_started")[0].PID, pid)

	b.do(chromedp.KeyEvent("// Package tree implements" + kb.Enter))
	b.await(".assistant:not(:empty)", "")
	require.NoError(t, syscall.Kill(pid, syscall.SIGKILL))
	b.await("#events .bad", "rank 0")
	b.await("#rate .failure", "")
	b.await("#events", "replicas repaired")
	b.await("#restored", "restored from the store")
	b.await("#summary", "Epoch 3,")
	b.await("#ranks tr:first-child td:nth-child(4)", "3")
	b.await("#state", "can survive")
	b.do(chromedp.KeyEvent(kb.Escape)) // the whole answer takes long on a busy machine
	b.await("#send:enabled", "")
	b.await("figcaption", "% of the load")
	require.Equal(t, "0", b.eval(`document.querySelectorAll("#messages .bad, img, b").length`))
	require.Equal(t, "4", b.eval(`document.querySelectorAll("canvas").length`))
	require.Equal(t, "true", b.eval(`document.querySelectorAll("canvas")[1].getContext("2d").getImageData(0, 0, 200, 50).data.some(v => v > 0)`))
	if *screenshot != "" {
		png, err := chromedp.Run(b.ctx, chromedp.FullScreenshot(100))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(*screenshot, png, 0o644))
	}

	b.do(chromedp.EmulateViewport(320, 640))
	require.Equal(t, "true", b.eval("document.documentElement.scrollWidth <= 320"), "a narrow window needs no horizontal scrolling")
	server.Signal(syscall.SIGTERM)
	b.await("#state", "does not answer")
}

// loading is a cluster whose worker has not started.
type loading struct{}

func (loading) Health() error              { return fmt.Errorf("%s", markup) }
func (loading) Stats() openai.Stats        { return openai.Stats{Workers: []openai.Worker{{}}} }
func (loading) ExpertLoads() [][][]float32 { return [][][]float32{nil} }

// The API is a mock, which answers with markup: as an error if it is told to refuse, and otherwise in a stream that never ends.
func testPageChat(b *browser) {
	t, requests := b.t, make(chan string, 3)
	api := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		requests <- string(body)
		text, _ := json.Marshal(markup)
		if strings.Contains(string(body), "refuse") {
			w.WriteHeader(http.StatusTooManyRequests)
			fmt.Fprintf(w, `{"error": {"message": %s}}`, text)
			return
		}
		fmt.Fprintf(w, ": keep-alive\n\ndata: {\"choices\": [{\"delta\": {\"content\": %s}}]}\n\n", text)
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	})
	history := new(page.History)
	for _, rank := range []int{2, 1} {
		history.Record(cluster.Event{Kind: "worker_exited", Time: time.Now(), Rank: &rank})
	}
	server := httptest.NewServer(page.NewHandler("mock", loading{}, history, api))
	defer server.Close()
	defer server.CloseClientConnections()
	b.open(server.URL)
	b.await("#state", markup)
	b.await("#rate text", "ranks 1, 2 lost")
	b.do(chromedp.KeyEvent(markup + kb.Enter))
	b.await(".user", markup)
	b.await(".assistant", markup)
	b.do(chromedp.KeyEvent(kb.Escape))
	b.await("#send:enabled", "")
	b.do(chromedp.KeyEvent("refuse" + kb.Enter))
	b.await("#messages .bad", markup)
	<-requests
	require.Contains(t, <-requests, `"role":"assistant"`, "the conversation is sent along")
	require.Equal(t, "refuse", b.eval(`document.getElementById("prompt").value.trim()`), "a refused message is not lost")
	require.Equal(t, "0", b.eval(`document.querySelectorAll("img, b").length`))

	resp, err := http.Get(server.URL)
	require.NoError(t, err)
	require.NoError(t, resp.Body.Close())
	require.Contains(t, resp.Header.Get("Content-Security-Policy"), "default-src 'none'")
}
