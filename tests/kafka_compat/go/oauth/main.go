// The franz-go application of tests/identity_providers: `oauth PROPERTIES TOPIC`. The properties are librdkafka's.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
)

var (
	ctx        = context.Background()
	properties = readProperties(os.Args[1])
	topic      = os.Args[2]
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func readProperties(path string) map[string]string {
	found := map[string]string{}
	for _, line := range strings.Fields(string(must(os.ReadFile(path)))) {
		key, value, _ := strings.Cut(line, "=")
		found[key] = value
	}
	return found
}

func fetchToken(context.Context) (oauth.Auth, error) {
	response, err := http.PostForm(properties["sasl.oauthbearer.token.endpoint.url"], url.Values{
		"grant_type":    {"client_credentials"},
		"client_id":     {properties["sasl.oauthbearer.client.id"]},
		"client_secret": {properties["sasl.oauthbearer.client.secret"]},
	})
	if err != nil {
		return oauth.Auth{}, err
	}
	defer response.Body.Close()
	var body struct {
		Token string `json:"access_token"`
	}
	err = json.NewDecoder(response.Body).Decode(&body)
	return oauth.Auth{Token: body.Token}, err
}

func produce(client *kgo.Client) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		number := must(strconv.Atoi(lines.Text()))
		record := &kgo.Record{Topic: topic, Partition: int32(number % 3), Value: []byte(lines.Text())}
		client.Produce(ctx, record, func(_ *kgo.Record, err error) { fmt.Println("acknowledged", must(number, err)) })
	}
}

func main() {
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(must(os.ReadFile(properties["ssl.ca.location"])))
	client := must(kgo.NewClient(
		kgo.SeedBrokers(strings.Split(properties["bootstrap.servers"], ",")...),
		kgo.DialTLSConfig(&tls.Config{RootCAs: authorities}),
		kgo.SASL(oauth.Oauth(fetchToken)),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ConsumerGroup(topic),
		kgo.ConsumeTopics(topic),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)),
	))
	go produce(client)
	for {
		fetches := client.PollFetches(ctx)
		for _, record := range must(fetches.Records(), fetches.Err()) {
			fmt.Println("consumed", string(record.Value))
		}
	}
}
