package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"time"
)

const account = "/var/run/secrets/kubernetes.io/serviceaccount/"

const ttl = 300 * time.Second

// refusal is an error that the API server has returned.
type refusal struct {
	code int
	text string
}

func (r refusal) Error() string { return r.text }

// leaseProxy leases a proxy and renews the lease until release is called. If the lease ends early, others may get the
// proxy. Then the function proxy returns an error.
func leaseProxy(pool, target string) (proxy func(*http.Request) (*url.URL, error), release func(), err error) {
	ca, err := os.ReadFile(account + "ca.crt")
	if err != nil {
		return nil, nil, err
	}
	namespace, err := os.ReadFile(account + "namespace")
	if err != nil {
		return nil, nil, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	client := &http.Client{Transport: transport, Timeout: 30 * time.Second}
	leases := fmt.Sprintf("https://kubernetes.default.svc/apis/leases.crawl.example.com/v1alpha1/namespaces/%s/proxyleases", namespace)

	call := func(method, url string, body any) ([]byte, error) {
		content, err := json.Marshal(body)
		if err != nil {
			return nil, err
		}
		token, err := os.ReadFile(account + "token") // Kubernetes replaces it every hour.
		if err != nil {
			return nil, err
		}
		request, err := http.NewRequest(method, url, bytes.NewReader(content))
		if err != nil {
			return nil, err
		}
		request.Header.Set("Authorization", "Bearer "+string(token))
		request.Header.Set("Content-Type", "application/json")
		response, err := client.Do(request)
		if err != nil {
			return nil, err
		}
		defer response.Body.Close()
		answer, err := io.ReadAll(response.Body)
		if err == nil && response.StatusCode >= 300 {
			err = refusal{response.StatusCode, fmt.Sprintf("%s: %s", response.Status, answer)}
		}
		return answer, err
	}

	name := fmt.Sprintf("crawler-%x", rand.Text())
	answer, err := call("POST", leases, map[string]any{
		"metadata": map[string]any{"name": name},
		"spec":     map[string]any{"poolRef": map[string]any{"name": pool}, "target": target, "ttlSeconds": ttl / time.Second},
	})
	if err != nil {
		return nil, nil, err
	}
	var lease struct{ Status struct{ ProxyURL string } }
	if err = json.Unmarshal(answer, &lease); err != nil {
		return nil, nil, err
	}
	address, err := url.Parse(lease.Status.ProxyURL)
	if err != nil {
		return nil, nil, err
	}

	held, end := context.WithCancelCause(context.Background())
	go func() {
		renewed := time.Now()
		for {
			select {
			case <-held.Done():
				return
			case <-time.After(ttl / 3):
			}
			_, err := call("POST", leases+"/"+name+"/renew", struct{}{})
			var refused refusal
			errors.As(err, &refused)
			if err == nil {
				renewed = time.Now()
			} else if refused.code == 404 || refused.code == 409 || time.Since(renewed) > ttl*2/3 {
				end(fmt.Errorf("the lease has ended: %w", err))
			} else {
				log.Print("the lease was not renewed: ", err)
			}
		}
	}()
	proxy = func(*http.Request) (*url.URL, error) { return address, context.Cause(held) }
	release = func() {
		end(errors.New("the lease was released"))
		if _, err := call("DELETE", leases+"/"+name, struct{}{}); err != nil {
			log.Print("the lease was not released: ", err)
		}
	}
	return proxy, release, nil
}
