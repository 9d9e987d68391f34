// Sends a request through a leased proxy, once with net/http and once with Colly.
package main

import (
	"fmt"
	"log"
	"net/http"

	"github.com/gocolly/colly/v2"
)

func main() {
	proxy, release, err := leaseProxy("eu", "shop.example.com")
	if err != nil {
		log.Fatal(err)
	}
	defer release()

	client := &http.Client{Transport: &http.Transport{Proxy: proxy}}
	response, err := client.Get("https://shop.example.com/")
	if err != nil {
		log.Print(err)
		return
	}
	defer response.Body.Close()
	fmt.Println("net/http:", response.Status)

	collector := colly.NewCollector()
	collector.SetProxyFunc(proxy)
	collector.OnResponse(func(response *colly.Response) {
		fmt.Println("Colly:", response.StatusCode)
	})
	if err := collector.Visit("https://shop.example.com/"); err != nil {
		log.Print(err)
	}
}
