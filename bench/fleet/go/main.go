// Command fleet runs many franz-go clients in one process. bench/fleet/job.py describes its argument and its output.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/signal"
	"runtime/debug"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

var job struct {
	Role         string
	Address      string
	Topic        string
	Partitions   int
	GroupPrefix  string `json:"group_prefix"`
	Backlog      int
	First        int
	Clients      int
	Seconds      float64
	Records      int
	ValueBytes   int `json:"value_bytes"`
	MaxWaitMs    int `json:"max_wait_ms"`
	Rate         float64
	ReportsTimes bool `json:"reports_times"`
	Authority    string
	User         string
	Password     string
	Output       string
}

// outcome is what one client did, or the sum over all clients.
type outcome struct {
	Operations int       `json:"operations"`
	Written    int       `json:"written"`
	Seconds    float64   `json:"seconds"`
	Ages       []float64 `json:"ages,omitempty"`
}

// A role prepares one client, and calls `begin`, which blocks until the timed section starts and returns its deadline.
// It may return a check, which runs after the timed section.
type role func(number int, result *outcome, begin func() time.Time) (check func())

var roles = map[string]role{
	"produce": produce, "commit": commit, "fill": fill, "replay": replay, "pace": pace, "follow": follow,
}

var ctx = context.Background()

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(options ...kgo.Opt) *kgo.Client {
	all := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(job.Address, ",")...),
		kgo.DefaultProduceTopic(job.Topic),
		kgo.ProducerLinger(0),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
		// These shorten the preparation. By default, a client that misses a new topic waits 5 s before it asks again.
		kgo.MetadataMinAge(100 * time.Millisecond),
		kgo.UnknownTopicRetries(-1),
	}
	if job.MaxWaitMs > 0 {
		all = append(all, kgo.FetchMaxWait(time.Duration(job.MaxWaitMs)*time.Millisecond))
	}
	if job.Authority != "" {
		certificate, err := os.ReadFile(job.Authority)
		must(err)
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(certificate)
		login := plain.Auth{User: job.User, Pass: job.Password}
		all = append(all, kgo.DialTLSConfig(&tls.Config{RootCAs: roots}), kgo.SASL(login.AsMechanism()))
	}
	client, err := kgo.NewClient(append(all, options...)...)
	must(err)
	return client
}

func main() {
	log.SetFlags(0)
	debug.SetGCPercent(400) // leaves more of the shared cores to the brokers
	must(json.Unmarshal([]byte(os.Args[1]), &job))
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGUSR1)

	var ready, done, checked sync.WaitGroup
	var start time.Time
	started, stopped := make(chan struct{}), make(chan struct{})
	preparing := make(chan struct{}, 50) // clients that start together delay each other, up to their timeouts
	results := make([]outcome, job.Clients)
	ready.Add(job.Clients)
	done.Add(job.Clients)
	for index := range results {
		checked.Go(func() {
			preparing <- struct{}{}
			check := roles[job.Role](job.First+index, &results[index], func() time.Time {
				<-preparing
				ready.Done()
				<-started
				return start.Add(time.Duration(job.Seconds * float64(time.Second)))
			})
			done.Done()
			if <-stopped; check != nil {
				check()
			}
		})
	}
	ready.Wait()
	fmt.Println("ready")
	<-signals
	start = time.Now()
	close(started)
	done.Wait()
	total := outcome{Seconds: time.Since(start).Seconds()}
	fmt.Println("done")
	<-signals
	close(stopped)
	checked.Wait()
	for _, result := range results {
		total.Operations += result.Operations
		total.Written += result.Written
		total.Ages = append(total.Ages, result.Ages...)
	}
	text, err := json.Marshal(total)
	must(err)
	must(os.WriteFile(job.Output, text, 0o600))
	fmt.Println("checked")
}
