// franz-go and Sarama in the `handover` check. Each prints the offset of its first record.
// Both report the wait as an error, and join again if the application continues.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

const pollInterval = 15 * time.Second

var address, group, topic = os.Args[2], os.Args[3], os.Args[4]

func withFranz() {
	client, err := kgo.NewClient(kgo.SeedBrokers(address), kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic), kgo.RebalanceTimeout(pollInterval))
	if err != nil {
		log.Fatal(err)
	}
	for {
		fetches := client.PollFetches(context.Background())
		if err := fetches.Err(); errors.Is(err, kerr.InconsistentGroupProtocol) {
			log.Fatal(err)
		} else if err != nil {
			log.Println(err)
		}
		if records := fetches.Records(); len(records) > 0 {
			fmt.Println(records[0].Offset)
			return
		}
	}
}

type handler struct{}

func (handler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (handler) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (handler) ConsumeClaim(_ sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		fmt.Println(record.Offset)
		os.Exit(0)
	}
	return nil
}

func withSarama() {
	config := sarama.NewConfig()
	config.Version = sarama.V3_6_0_0
	config.Consumer.Offsets.Initial, config.Consumer.Group.Rebalance.Timeout = sarama.OffsetOldest, pollInterval
	consumer, err := sarama.NewConsumerGroup([]string{address}, group, config)
	if err != nil {
		log.Fatal(err)
	}
	for {
		err := consumer.Consume(context.Background(), []string{topic}, handler{})
		if errors.Is(err, sarama.ErrInconsistentGroupProtocol) {
			log.Fatal(err)
		}
		log.Println(err)
		time.Sleep(time.Second)
	}
}

func main() {
	map[string]func(){"franz-go": withFranz, "sarama": withSarama}[os.Args[1]]()
}
