// A web server with a limit per address.
package main

import (
	"fmt"
	"log"
	"net/http"
	"net/netip"
	"os"
	"strings"
)

func setting(name, fallback string) string {
	if value := os.Getenv(name); value != "" {
		return value
	}
	return fallback
}

func main() {
	// Keep a connection for each concurrent check. The default is two.
	http.DefaultTransport.(*http.Transport).MaxIdleConnsPerHost = 100
	var proxies []netip.Prefix
	for _, network := range strings.Fields(strings.ReplaceAll(os.Getenv("TRUSTED_PROXIES"), ",", " ")) {
		if address, err := netip.ParseAddr(network); err == nil {
			network = fmt.Sprint(address, "/", address.BitLen())
		}
		proxies = append(proxies, netip.MustParsePrefix(network))
	}
	limiter := &Limiter{
		URL:    setting("QUORATE_URL", "http://127.0.0.1:8080"),
		Token:  os.Getenv("QUORATE_TOKEN"),
		Policy: "per-user",
		Key:    Address(proxies...),
	}
	hello := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "Hello") })
	log.Fatal(http.ListenAndServe(setting("LISTEN", "127.0.0.1:3000"), limiter.Wrap(hello)))
}
