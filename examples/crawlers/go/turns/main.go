// Fetches the URLs in its arguments through the forwarder, and reports every response as docs/reference/protocol.md describes.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"time"
)

type turn struct{ Action, ID, User, Path string }

type crawler struct {
	user      string
	transport *http.Transport
}

func through(user string) *http.Transport {
	proxy := &url.URL{Scheme: "http", Host: "127.0.0.1:3128", User: url.UserPassword(user, "x")}
	return &http.Transport{Proxy: http.ProxyURL(proxy), IdleConnTimeout: 5 * time.Second}
}

// It has no timeout, because a turn can take minutes. For an account, replace "-" with its session.
var forwarder = &http.Client{Transport: through("-")}

// ask sends a report or asks for a turn. Its error says why there is no exit.
func ask(fields url.Values) (next turn, err error) {
	response, err := forwarder.PostForm("http://px.invalid/turn", fields)
	if err != nil {
		return next, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return next, fmt.Errorf("%s: %s", response.Status, response.Header.Get("Proxy-Status"))
	}
	err = json.NewDecoder(response.Body).Decode(&next)
	return next, err
}

// send makes one request through the exit of a turn, and fills in the report.
func (c *crawler) send(page string, next turn, report url.Values) (body []byte, err error) {
	if next.User != c.user {
		c.user, c.transport = next.User, through(next.User)
	}
	response, err := (&http.Client{Transport: c.transport, Timeout: time.Minute}).Get(page)
	if err == nil {
		defer response.Body.Close()
		body, err = io.ReadAll(response.Body)
	}
	if err != nil {
		report.Set("result", "Error")
		return nil, err
	}
	report.Set("httpStatus", strconv.Itoa(response.StatusCode))
	if seconds, err := strconv.ParseUint(response.Header.Get("Retry-After"), 10, 31); err == nil {
		report.Set("retryAfterSeconds", fmt.Sprint(seconds))
	}
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("the site answers %s", response.Status)
	}
	return body, nil
}

func (c *crawler) fetch(page string) (body []byte, pageErr error) {
	address, err := url.Parse(page)
	if err != nil {
		return nil, err
	}
	origin := address.Scheme + "://" + address.Host
	next, err := ask(url.Values{"target": {origin}})
	for restarts := 0; err == nil && next.Action != "Stop"; {
		report := url.Values{"id": {next.ID}, "frontPage": {"true"}}
		if next.Action == "Control" {
			c.send(origin+next.Path, next, report) // Without a path, this is the front page.
		} else {
			body, pageErr = c.send(page, next, report)
		}
		next, err = ask(report)
		if pageErr == nil {
			return body, nil
		}
		// The forwarder has no exit for the retry, or has forgotten the turn.
		if err != nil && restarts < 10 {
			restarts++
			next, err = ask(url.Values{"target": {origin}})
		}
	}
	if err != nil {
		return nil, err
	}
	return nil, pageErr
}

func main() {
	var c crawler
	for _, page := range os.Args[1:] {
		if body, err := c.fetch(page); err != nil {
			log.Println(page, err)
		} else {
			fmt.Println(page, string(body))
		}
	}
}
