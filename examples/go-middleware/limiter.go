package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf8"
)

const (
	defaultTimeout = 3500 * time.Millisecond // outlasts an election
	attemptTimeout = 1500 * time.Millisecond // outlasts the gateway's wait before a fallback
	refundTimeout  = 30 * time.Second
	retryPause     = 50 * time.Millisecond
	probeInterval  = time.Second
	maxKeyBytes    = 1024
)

var errOutage = errors.New("no decision")

// Limit charges one unit of Policy to the caller that Key names.
type Limit struct {
	Policy string
	Key    func(*http.Request) string
}

// Limiter charges all its limits for each request, or none, through Quorate's HTTP API.
type Limiter struct {
	// URL lists the gateways, with commas.
	URL, Token, Policy string
	Key                func(*http.Request) string
	Also               []Limit
	// FailOpen admits requests in an outage until a gateway has said what the policies do in one.
	FailOpen bool
	// Timeout replaces defaultTimeout.
	Timeout time.Duration

	current   atomic.Uint32             // the gateway in use
	policies  atomic.Pointer[string]    // the latest header Quorate-Policies
	nextProbe atomic.Pointer[time.Time] // during an outage, the time before which checks fail at once
}

type answer struct {
	status int
	header http.Header
	body   []byte
}

// Wrap limits the requests that reach next.
func (l *Limiter) Wrap(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		decision, err := l.check(r)
		for name, values := range decision.header {
			if name == "Retry-After" || strings.Contains(name, "Ratelimit") {
				w.Header()[name] = values
			}
		}
		var grant struct {
			DelayMs int64 `json:"delay_ms"`
		}
		switch {
		case errors.Is(err, errOutage) && l.failsOpen():
			next.ServeHTTP(w, r)
		case errors.Is(err, errOutage):
			http.Error(w, "Try again later", http.StatusServiceUnavailable)
		case decision.status == http.StatusTooManyRequests:
			http.Error(w, "Too many requests", http.StatusTooManyRequests)
		case decision.status == http.StatusOK && json.Unmarshal(decision.body, &grant) == nil:
			// Only a leaky bucket asks for a delay.
			time.Sleep(time.Duration(grant.DelayMs) * time.Millisecond)
			next.ServeHTTP(w, r)
		default:
			log.Printf("quorate refused a check: error %v, status %d, %q", err, decision.status, decision.body)
			http.Error(w, "Internal error", http.StatusInternalServerError)
		}
	})
}

func (l *Limiter) failsOpen() bool {
	if known := l.policies.Load(); known != nil {
		return strings.Count(*known, "open") == 1+len(l.Also)
	}
	return l.FailOpen
}

// check sends the limits under one request ID, so that they are charged once, and refunds them if it gets no answer.
func (l *Limiter) check(r *http.Request) (answer, error) {
	timeout := l.Timeout
	if timeout == 0 {
		timeout = defaultTimeout
	}
	if probe := l.nextProbe.Load(); probe != nil {
		// One request at a time finds out whether the outage has ended.
		later := time.Now().Add(timeout + probeInterval)
		if time.Now().Before(*probe) || !l.nextProbe.CompareAndSwap(probe, &later) {
			return answer{}, errOutage
		}
	}
	var limits []map[string]string
	for _, limit := range append([]Limit{{l.Policy, l.Key}}, l.Also...) {
		key := limit.Key(r)
		if key == "" || len(key) > maxKeyBytes || !utf8.ValidString(key) {
			key = fmt.Sprintf("%x", sha256.Sum256([]byte(key)))
		}
		limits = append(limits, map[string]string{"policy": limit.Policy, "key": key})
	}
	var id [16]byte
	if _, err := rand.Read(id[:]); err != nil {
		return answer{}, err
	}
	call := map[string]any{"limits": limits, "request_id": fmt.Sprintf("%x", id), "request_ttl_ms": 60_000}
	decision, err := l.repeat("check", call, timeout, func() { call["retry"] = true })
	if !errors.Is(err, errOutage) {
		l.nextProbe.Store(nil)
		if known := decision.header.Get("Quorate-Policies"); known != "" {
			l.policies.Store(&known)
		}
		return decision, err
	}
	probe := time.Now().Add(probeInterval)
	l.nextProbe.Store(&probe)
	if !l.failsOpen() {
		// This also keeps the check from being charged if it is still on its way.
		go l.repeat("refund", map[string]any{"check": call}, refundTimeout, func() { time.Sleep(probeInterval) })
	}
	return answer{}, err
}

// repeat sends call to one gateway after another, until it gets an answer of the cluster or of a fallback.
func (l *Limiter) repeat(route string, call any, timeout time.Duration, beforeRetry func()) (answer, error) {
	// Not the request's context: a caller that hangs up must not look like an outage.
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	urls := strings.Split(l.URL, ",")
	for {
		at := l.current.Load()
		result, err := l.post(ctx, strings.TrimSpace(urls[int(at)%len(urls)])+"/v1/"+route, call)
		isAnswered := !errors.Is(err, errOutage) && (result.status < 502 || result.status > 504)
		// A fallback's answer may come from a node that is cut off, while the others still count.
		if !isAnswered || bytes.Contains(result.body, []byte(`"degraded":true`)) {
			l.current.CompareAndSwap(at, (at+1)%uint32(len(urls)))
		}
		if isAnswered {
			return result, err
		}
		select {
		case <-time.After(retryPause):
			beforeRetry()
		case <-ctx.Done():
			log.Printf("quorate gave no answer to a %s: error %v, answer %q", route, err, result.body)
			return answer{}, errOutage
		}
	}
}

// post makes one attempt. Its error is errOutage unless this service is set up wrongly.
func (l *Limiter) post(ctx context.Context, url string, call any) (answer, error) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	var isUntrusted atomic.Bool
	trace := &httptrace.ClientTrace{TLSHandshakeDone: func(_ tls.ConnectionState, err error) {
		var network net.Error
		isUntrusted.Store(err != nil && !errors.As(err, &network) && !errors.Is(err, io.EOF) && ctx.Err() == nil)
	}}
	body, err := json.Marshal(call)
	if err != nil {
		return answer{}, err
	}
	request, err := http.NewRequestWithContext(httptrace.WithClientTrace(ctx, trace), http.MethodPost, url, bytes.NewReader(body))
	if err != nil || !strings.HasPrefix(request.URL.Scheme, "http") {
		return answer{}, fmt.Errorf("%q is no HTTP URL", url)
	}
	if l.Token != "" {
		request.Header.Set("Authorization", "Bearer "+l.Token)
	}
	response, err := http.DefaultClient.Do(request)
	if err == nil {
		defer response.Body.Close()
		if body, err = io.ReadAll(io.LimitReader(response.Body, 1<<16)); err == nil {
			return answer{response.StatusCode, response.Header, body}, nil
		}
	}
	// An alert of the gateway refuses this service's certificate, or the lack of one.
	var alert *net.OpError
	if isUntrusted.Load() || (errors.As(err, &alert) && alert.Op == "remote error") {
		return answer{}, err
	}
	return answer{}, fmt.Errorf("%w: %v", errOutage, err)
}
