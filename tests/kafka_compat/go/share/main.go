// The share consumer of franz-go.
package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

var (
	ctx  = context.Background()
	name = os.Args[2] + "queue"
	seed = kgo.SeedBrokers(os.Args[1])
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	client := must(kgo.NewClient(seed))
	admin := kadm.NewClient(client)
	configs := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: 32, ResourceName: name,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "share.auto.offset.reset", Value: new("earliest")}},
	}}}
	must(configs.RequestWith(ctx, client))
	must(admin.CreateTopics(ctx, 3, 1, nil, name))
	for i := range 12 {
		client.Produce(ctx, &kgo.Record{Topic: name, Key: fmt.Append(nil, i), Value: []byte("v")}, nil)
	}
	must(0, client.Flush(ctx))
	var failures atomic.Int32
	consumer := must(kgo.NewClient(
		seed, kgo.ShareGroup(name), kgo.ConsumeTopics(name), kgo.ShareMaxRecords(5), kgo.FetchMaxWait(1e8),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
			for _, result := range results {
				if result.Err != nil {
					failures.Add(1)
				}
			}
		}),
	))
	var deliveries []string
	for len(deliveries) < 16 {
		fetches := consumer.PollFetches(ctx)
		for _, record := range must(fetches.Records(), fetches.Err()) {
			deliveries = append(deliveries, fmt.Sprintf("%s#%d", record.Key, record.DeliveryCount()))
			switch string(record.Key) {
			case "1":
				record.Ack(kgo.AckRelease)
			case "2":
				record.Ack(kgo.AckReject)
			case "3":
				record.Ack(kgo.AckRenew)
				must(0, consumer.FlushAcks(ctx))
				fallthrough
			default:
				record.Ack(kgo.AckAccept)
			}
		}
		must(0, consumer.FlushAcks(ctx))
	}
	slices.Sort(deliveries)
	fmt.Println("deliveries =>", deliveries)
	group := must(admin.DescribeShareGroups(ctx, name))[name]
	fmt.Println("members =>", len(group.Members), group.Err)
	consumer.Close()
	fmt.Println("failed acknowledgements =>", failures.Load())
	fmt.Println("delete =>", must(admin.DeleteGroups(ctx, name))[name].Err)
}
