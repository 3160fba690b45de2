package admin

import (
	"context"
	"flag"
	"fmt"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/browsertest"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

var screenshot = flag.String("screenshot", "", "a PNG file for a picture of the page")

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

func (b *browser) search(text string) {
	b.eval(`(e => { e.value = ""; e.focus() })(document.querySelector("#pattern"))`)
	b.do(chromedp.KeyEvent(text + kb.Enter))
}

func TestPage(t *testing.T) {
	b, p := newBrowser(t), newPool(t)
	web := httptest.NewServer(p.server)
	defer web.Close()
	b.do(chromedp.Navigate(web.URL))
	b.await("#state", "Leader")
	b.await("#segments-note", "serry store serve")

	c := p.client(store.Config{Name: markup, Memory: 8 << 20})
	for i := range 24 {
		require.NoError(t, c.Put(t.Context(), fmt.Sprint("block-", i), make([]byte, 512<<10), store.PutOptions{}))
	}
	ssd := p.client(store.Config{Name: "ssd", DiskDir: t.TempDir(), DiskBytes: 64 << 20})
	require.NoError(t, p.master.SetQuota(t.Context(), markup, 1<<30))
	for _, key := range []string{"key(" + markup, "key(\x00\xff\n"} {
		require.NoError(t, c.Put(t.Context(), key, []byte("value"), store.PutOptions{Pin: info.HardPin}))
	}
	for _, key := range []string{"key(" + markup, "key(" + markup, "key(" + markup, "missing"} {
		_, _ = c.Get(t.Context(), key)
	}
	b.await("#hits .figure", "75.0 %")
	b.await("#memory .note", "of 8.0 MiB")
	b.await("#disk .note", "of 64.0 MiB")
	b.await("#evictions .note", "MiB")
	b.await("#objects .note", "2 hard pins")
	b.await("#segments td", markup)
	b.await("#tenants tr", markup+"00 B1.0 GiB")

	b.search("key(")
	b.await("#found", "2 keys")
	b.await("#keys .key", "key("+markup)
	b.await("#keys .key", `"key(\x00\xff\n"`)
	require.Equal(t, "0", b.eval(`document.querySelectorAll("img, b").length`))
	require.Equal(t, "serry store", b.eval("document.title"))
	if *screenshot != "" {
		png, err := chromedp.Run(b.ctx, chromedp.FullScreenshot(100))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(*screenshot, png, 0o644))
	}
	b.do(chromedp.EmulateViewport(320, 640))
	require.Equal(t, "true", b.eval("document.documentElement.scrollWidth <= 320"))

	b.eval(`document.querySelector("#regexp").click()`)
	b.search("key(")
	b.await("#found.bad", "missing closing )")
	require.NoError(t, ssd.Close())
	b.await("#segments .bad", "away")
	b.await("#segments .bad ~ td:nth-child(6)", "–")
	b.await("#segments .bad ~ td:nth-child(7)", "–")
	require.Equal(t, "true", b.eval(`document.querySelector("#refusals").hidden`))
	show := func(change string) {
		b.eval(`(original => { get = async (...a) => ({...await original(...a), ` + change + `}) })(get)`)
	}
	show(fmt.Sprintf(`refused: [{name: %q, host: "h", version: 1}]`, markup))
	b.await("#state.warn", "refusing 1 client")
	b.await("#refusals:not([hidden]) td", markup)
	show(`state_error: "no space left"`)
	b.await("#state.bad", "no space left")
	web.Close()
	b.await("#state.bad", "does not answer")
}
