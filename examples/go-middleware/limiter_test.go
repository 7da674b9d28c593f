package main

import (
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/netip"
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

func TestRefusedRequestIsNotBilled(t *testing.T) {
	var losesAnswers atomic.Bool
	losesAnswers.Store(true)
	refused, patient := start(t, losesAnswers.Load), start(t, func() bool { return false })
	refused.Timeout = time.Second
	expect(t, refused, "/unbilled", 503)
	losesAnswers.Store(false)
	peek := map[string]string{"policy": "three", "key": "/unbilled"}
	for until := time.Now().Add(time.Minute); ; time.Sleep(retryPause) {
		if state, _ := patient.repeat("peek", peek, time.Minute, func() {}); strings.Contains(string(state.body), `"used":0`) {
			break
		} else if time.Now().After(until) {
			t.Fatalf("the charge stays: %s", state.body)
		}
	}
	expect(t, patient, "/unbilled", 200, 200, 200, 429)
}

func TestLimitsAreChargedTogetherThroughTheGatewayThatAnswers(t *testing.T) {
	limiter := start(t, func() bool { return false })
	limiter.URL = start(t, func() bool { return true }).URL + ", " + limiter.URL
	expect(t, limiter, "/shared", 200, 200)
	limiter.Also = []Limit{{"three", func(*http.Request) string { return "/shared" }}}
	expect(t, limiter, "/own", 200, 429, 429)
	limiter.Also = nil
	expect(t, limiter, "/own", 200, 200, 429)
}

func TestNodeWhoseFallbackDecidesIsLeft(t *testing.T) {
	cutOff := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte(`{"allowed":true,"degraded":true,"decided_by":"fail_open","limits":[]}`))
	}))
	defer cutOff.Close()
	limiter := start(t, func() bool { return false })
	limiter.URL = cutOff.URL + "," + limiter.URL
	expect(t, limiter, "/cut-off", 200, 200, 200, 200, 429)
}

func TestPolicyDecidesOnceItIsKnown(t *testing.T) {
	for policy, status := range map[string]int{"three": 503, "open": 200} {
		var isDown atomic.Bool
		limiter := start(t, isDown.Load)
		limiter.Policy, limiter.FailOpen = policy, status != 200
		expect(t, limiter, "/known", 200)
		isDown.Store(true)
		limiter.Timeout = 200 * time.Millisecond
		expect(t, limiter, "/known", status, status, status, status)
	}
}

func TestWrongSetUpNeverFailsOpen(t *testing.T) {
	untrusted, plain := httptest.NewTLSServer(nil), httptest.NewServer(nil)
	defer untrusted.Close()
	defer plain.Close()
	for _, url := range []string{untrusted.URL, strings.Replace(plain.URL, "http", "https", 1), "gateway:8080"} {
		limiter := start(t, func() bool { return false })
		limiter.URL, limiter.FailOpen = url, true
		expect(t, limiter, "/untrusted", 500)
	}
}

func TestAddressIsTheOneThatATrustedProxyHasAppended(t *testing.T) {
	for _, one := range [][3]string{
		{"203.0.113.7:1", "198.51.100.1", "203.0.113.7"},
		{"10.0.0.1:1", "", "10.0.0.1"},
		{"10.0.0.1:1", "198.51.100.1, 203.0.113.7:5, 10.0.0.2", "203.0.113.7"},
		{"10.0.0.1:1", "198.51.100.1, unknown", "10.0.0.1"},
		{"[::ffff:10.0.0.1]:1", "2001:db8:1:2::5", "2001:db8:1:2::/64"},
	} {
		request := &http.Request{RemoteAddr: one[0], Header: http.Header{"X-Forwarded-For": {one[1]}}}
		if key := Address(netip.MustParsePrefix("10.0.0.0/8"))(request); key != one[2] {
			t.Errorf("%v gives %s", one, key)
		}
	}
}
