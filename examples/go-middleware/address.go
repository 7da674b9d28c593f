package main

import (
	"net/http"
	"net/netip"
	"strings"
)

// Address returns a key function for the caller's address, or for its /64 in IPv6. It believes what the proxies in the
// given networks have appended to X-Forwarded-For, and nothing that stands further left.
func Address(proxies ...netip.Prefix) func(*http.Request) string {
	return func(r *http.Request) string {
		hops := append(strings.Split(strings.Join(r.Header.Values("X-Forwarded-For"), ","), ","), r.RemoteAddr)
		var caller netip.Addr
		for at, isProxy := len(hops)-1, true; at >= 0 && isProxy; at-- {
			hop, err := netip.ParseAddr(strings.TrimSpace(hops[at]))
			if withPort, portErr := netip.ParseAddrPort(strings.TrimSpace(hops[at])); portErr == nil {
				hop = withPort.Addr()
			} else if err != nil {
				break
			}
			caller, isProxy = hop.Unmap().WithZone(""), false
			for _, network := range proxies {
				isProxy = isProxy || network.Contains(caller)
			}
		}
		if caller.Is6() {
			return netip.PrefixFrom(caller, 64).Masked().String()
		}
		return caller.String()
	}
}
