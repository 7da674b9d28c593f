package main

import (
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// start returns a limiter of three requests per key, behind a proxy that loses an answer whenever `loses` says so.
func start(t *testing.T, loses func() bool) *Limiter {
	target, err := url.Parse(os.Getenv("QUORATE_URL"))
	if err != nil || target.Host == "" {
		t.Fatal("run these tests with examples/test")
	}
	upstream := httputil.NewSingleHostReverseProxy(target)
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if loses() {
			upstream.ServeHTTP(httptest.NewRecorder(), r)
			panic(http.ErrAbortHandler)
		}
		upstream.ServeHTTP(w, r)
	}))
	t.Cleanup(proxy.Close)
	key := func(r *http.Request) string { return r.URL.Path }
	return &Limiter{URL: proxy.URL, Token: os.Getenv("QUORATE_TOKEN"), Policy: "three", Key: key, Timeout: time.Minute}
}

func expect(t *testing.T, limiter *Limiter, path string, statuses ...int) (last *httptest.ResponseRecorder) {
	t.Helper()
	var found []int
	for range statuses {
		last = httptest.NewRecorder()
		limiter.Wrap(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})).ServeHTTP(last, httptest.NewRequest("GET", path, nil))
		found = append(found, last.Code)
	}
	if !reflect.DeepEqual(found, statuses) {
		t.Fatalf("%.20s: found %v, expected %v", path, found, statuses)
	}
	return last
}

func TestLostAnswersAreChargedOnce(t *testing.T) {
	var calls atomic.Int32
	limiter := start(t, func() bool { return calls.Add(1)%2 == 1 })
	for _, path := range []string{"/plain", "/%FE", "/%FF", "/" + strings.Repeat("x", 2000)} {
		header := expect(t, limiter, path, 200, 200, 200, 429).Header()
		if header.Get("Retry-After") == "" || header.Get("X-RateLimit-Limit") != "3" {
			t.Fatalf("the denial has the headers %v", header)
		}
	}
}

func TestRefusedTokenNeverFailsOpen(t *testing.T) {
	limiter := start(t, func() bool { return false })
	limiter.Token, limiter.FailOpen = "wrong", true
	expect(t, limiter, "/refused", 500)
}

func TestKnownOutageMakesNoCallsUntilTheProbe(t *testing.T) {
	var isDown atomic.Bool
	isDown.Store(true)
	limiter := start(t, isDown.Load)
	limiter.Timeout = 200 * time.Millisecond
	expect(t, limiter, "/down", 503)

	isDown.Store(false)
	later := time.Now().Add(time.Hour)
	if limiter.nextProbe.Swap(&later) == nil {
		t.Fatal("the outage is not known")
	}
	expect(t, limiter, "/up", 503)
	limiter.FailOpen, limiter.Timeout = true, time.Minute
	expect(t, limiter, "/up", 200, 200, 200, 200)
	limiter.nextProbe.Store(&time.Time{})
	expect(t, limiter, "/up", 200, 200, 200, 429)
}
