// Sarama 1.45, which does not advance past a response that holds only empty batches.
// "read" is a reader for other scenarios, and "write" a scenario with transactions.
package main

import (
	"fmt"
	"os"
	"time"

	"github.com/IBM/sarama"
)

var brokers = os.Args[2:3]

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func config(committed bool) *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.V3_6_0_0
	if committed {
		config.Consumer.IsolationLevel = sarama.ReadCommitted
	}
	return config
}

func read(topic string, committed bool, each func(*sarama.ConsumerMessage)) {
	consumer := must(sarama.NewConsumer(brokers, config(committed)))
	for record := range must(consumer.ConsumePartition(topic, 0, sarama.OffsetOldest)).Messages() {
		if each(record); string(record.Key) == "end" {
			return
		}
	}
}

func write(name string) {
	admin := must(sarama.NewClusterAdmin(brokers, config(true)))
	must(0, admin.CreateTopic(name, &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1}, false))
	settings := config(true)
	settings.Net.MaxOpenRequests, settings.Producer.RequiredAcks = 1, sarama.WaitForAll
	settings.Producer.Idempotent, settings.Producer.Return.Successes, settings.Producer.Transaction.ID = true, true, name
	settings.Producer.Retry.Max, settings.Metadata.Retry.Max, settings.Metadata.Retry.Backoff = 100, 100, 100*time.Millisecond
	producer := must(sarama.NewSyncProducer(brokers, settings))
	for index, key := range []string{"committed", "aborted", "end"} {
		must(0, producer.BeginTxn())
		_, offset, err := producer.SendMessage(&sarama.ProducerMessage{Topic: name, Key: sarama.StringEncoder(key)})
		must(0, err)
		must(0, producer.AddMessageToTxn(&sarama.ConsumerMessage{Topic: name, Offset: int64(index)}, name, nil))
		end := producer.CommitTxn
		if key == "aborted" {
			end = producer.AbortTxn
		}
		fmt.Println(key, "=>", offset, end())
	}
	var keys []string
	read(name, true, func(record *sarama.ConsumerMessage) { keys = append(keys, string(record.Key)) })
	fmt.Println("read =>", keys)
}

func main() {
	if os.Args[1] == "write" {
		write(os.Args[3] + "t")
		return
	}
	read(os.Args[3], os.Args[4] == "read_committed", func(record *sarama.ConsumerMessage) {
		size := len(record.Value)
		if record.Value == nil {
			size = -1
		}
		fmt.Println(record.Offset, string(record.Key), size)
	})
}
