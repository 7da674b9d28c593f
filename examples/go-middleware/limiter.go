package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf8"
)

const (
	// The time for all attempts of one check, which is longer than an election.
	defaultTimeout = 3 * time.Second
	retryPause     = 50 * time.Millisecond
	probeInterval  = time.Second
	maxKeyBytes    = 1024
)

var errOutage = errors.New("no decision")

// Limiter charges one unit of a policy for each request, through Quorate's HTTP API.
type Limiter struct {
	URL, Token, Policy string
	// Key names the caller of a request.
	Key func(*http.Request) string
	// FailOpen admits requests while there is no decision. A refused token or an unknown policy never does.
	FailOpen bool
	// Timeout replaces defaultTimeout.
	Timeout time.Duration

	// During an outage, the time before which checks fail at once.
	nextProbe atomic.Pointer[time.Time]
}

type answer struct {
	status int
	header http.Header
	body   []byte
}

// Wrap limits the requests that reach next.
func (l *Limiter) Wrap(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		decision, err := l.check(l.Key(r))
		for name, values := range decision.header {
			if name == "Retry-After" || strings.Contains(name, "Ratelimit") {
				w.Header()[name] = values
			}
		}
		var grant struct {
			DelayMs int64 `json:"delay_ms"`
		}
		switch {
		case err != nil && l.FailOpen:
			next.ServeHTTP(w, r)
		case err != nil:
			http.Error(w, "Try again later", http.StatusServiceUnavailable)
		case decision.status == http.StatusTooManyRequests:
			http.Error(w, "Too many requests", http.StatusTooManyRequests)
		case decision.status == http.StatusOK && json.Unmarshal(decision.body, &grant) == nil:
			// Only a leaky bucket asks for a delay.
			time.Sleep(time.Duration(grant.DelayMs) * time.Millisecond)
			next.ServeHTTP(w, r)
		default:
			log.Printf("quorate refused a check with status %d: %q", decision.status, decision.body)
			http.Error(w, "Internal error", http.StatusInternalServerError)
		}
	})
}

// check repeats a check under one request ID until it is answered, so that it is charged once.
func (l *Limiter) check(key string) (answer, error) {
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
	if key == "" || len(key) > maxKeyBytes || !utf8.ValidString(key) {
		key = fmt.Sprintf("%x", sha256.Sum256([]byte(key)))
	}
	var id [16]byte
	if _, err := rand.Read(id[:]); err != nil {
		return answer{}, err
	}
	call := map[string]any{"policy": l.Policy, "key": key, "request_id": fmt.Sprintf("%x", id), "request_ttl_ms": 60_000}
	// Not the request's context: a caller that hangs up must not look like an outage.
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	for {
		decision, err := l.post(ctx, call)
		if err == nil && (decision.status < 502 || decision.status > 504) {
			l.nextProbe.Store(nil)
			return decision, nil
		}
		select {
		case <-time.After(retryPause):
			call["retry"] = true
		case <-ctx.Done():
			log.Printf("quorate gave no decision: error %v, answer %q", err, decision.body)
			probe := time.Now().Add(probeInterval)
			l.nextProbe.Store(&probe)
			return answer{}, errOutage
		}
	}
}

func (l *Limiter) post(ctx context.Context, call map[string]any) (answer, error) {
	body, err := json.Marshal(call)
	if err != nil {
		return answer{}, err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, l.URL+"/v1/check", bytes.NewReader(body))
	if err != nil {
		return answer{}, err
	}
	if l.Token != "" {
		request.Header.Set("Authorization", "Bearer "+l.Token)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return answer{}, err
	}
	defer response.Body.Close()
	body, err = io.ReadAll(io.LimitReader(response.Body, 1<<16))
	return answer{response.StatusCode, response.Header, body}, err
}
