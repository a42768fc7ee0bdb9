package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"log"
	random "math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const committedOffsets = 1000 // as in job.py

func randomValue() []byte {
	value := make([]byte, job.ValueBytes)
	rand.Read(value)
	return value
}

func record(number int, value []byte) *kgo.Record {
	header := kgo.RecordHeader{Key: "trace-id", Value: value[len(value)-16:]}
	return &kgo.Record{Key: fmt.Appendf(nil, "customer-%d", number), Value: value, Headers: []kgo.RecordHeader{header}}
}

func acknowledged(_ *kgo.Record, err error) { must(err) }

func group(number int) string { return fmt.Sprint(job.GroupPrefix, number) }

func poll(client *kgo.Client) kgo.Fetches {
	fetches := client.PollFetches(ctx)
	must(fetches.Err())
	return fetches
}

// repeat runs one operation at a time until the deadline, and at least one.
// With a rate, operations are due at random times, as if independent users caused them.
func repeat(operation func(), result *outcome, deadline time.Time) {
	due := time.Now()
	for ; result.Operations == 0 || time.Now().Before(deadline); result.Operations++ {
		if job.Rate > 0 {
			due = due.Add(time.Duration(random.ExpFloat64() / job.Rate * float64(time.Second)))
			if due.Before(deadline) {
				time.Sleep(time.Until(due))
			} else if result.Operations > 0 {
				return
			}
		}
		start := time.Now()
		operation()
		if job.ReportsTimes {
			result.Ages = append(result.Ages, time.Since(start).Seconds())
		}
	}
}

// produce waits for each record before it sends the next.
func produce(number int, result *outcome, begin func() time.Time) func() {
	client, value := connect(), randomValue()
	send := func() {
		must(client.ProduceSync(ctx, record(number*1_000_000+result.Written, value)).FirstErr())
		result.Written++
	}
	for range 12 { // opens the connections to the partitions' leaders
		send()
	}
	repeat(send, result, begin())
	return nil
}

// commit joins a group of its own, and waits for each commit before it sends the next.
func commit(number int, result *outcome, begin func() time.Time) func() {
	assigned := make(chan struct{}, 16)
	client := connect(kgo.ConsumerGroup(group(number)), kgo.ConsumeTopics(job.Topic), kgo.DisableAutoCommit(),
		kgo.OnPartitionsAssigned(func(context.Context, *kgo.Client, map[string][]int32) { assigned <- struct{}{} }))
	client.PauseFetchTopics(job.Topic)
	<-assigned
	partition, offset := int32(number%job.Partitions), int64(0)
	send := func() {
		offset = offset%committedOffsets + 1
		must(client.CommitRecords(ctx, &kgo.Record{Topic: job.Topic, Partition: partition, Offset: offset - 1, LeaderEpoch: -1}))
	}
	send()
	repeat(send, result, begin())
	return func() {
		request := kmsg.NewPtrOffsetFetchRequest()
		request.Group = group(number)
		response, err := request.RequestWith(ctx, client)
		must(err)
		must(kerr.ErrorForCode(response.ErrorCode))
		if len(response.Topics) != 1 || response.Topics[0].Partitions[0].Offset != offset {
			log.Fatalf("the client committed offset %d, but the broker has %+v", offset, response.Topics)
		}
	}
}

// fill writes the records that `replay` reads.
func fill(_ int, result *outcome, begin func() time.Time) func() {
	client, value := connect(kgo.ProducerLinger(10*time.Millisecond)), randomValue()
	begin()
	for ; result.Written < job.Records; result.Written++ {
		client.Produce(ctx, record(result.Written, value), acknowledged)
	}
	must(client.Flush(ctx))
	return nil
}

// replay reads the whole topic with one new client after the other.
func replay(_ int, result *outcome, begin func() time.Time) func() {
	for deadline := begin(); result.Operations == 0 || time.Now().Before(deadline); result.Operations += job.Records {
		client, next := connect(kgo.ConsumeTopics(job.Topic)), make([]int64, job.Partitions)
		for count := 0; count < job.Records; {
			poll(client).EachRecord(func(received *kgo.Record) {
				if received.Offset != next[received.Partition] || len(received.Value) != job.ValueBytes {
					log.Fatalf("unexpected record at offset %d of partition %d", received.Offset, received.Partition)
				}
				next[received.Partition]++
				count++
			})
		}
		client.Close()
	}
	return nil
}

// pace writes an empty record to every partition, and then numbered and timestamped records at an even rate.
func pace(_ int, result *outcome, begin func() time.Time) func() {
	client := connect(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	for partition := range job.Partitions {
		client.Produce(ctx, &kgo.Record{Partition: int32(partition)}, acknowledged)
	}
	must(client.Flush(ctx))
	deadline, start := begin(), time.Now()
	for number := range job.Records {
		time.Sleep(time.Until(start.Add(deadline.Sub(start) * time.Duration(number) / time.Duration(job.Records))))
		next := record(number, randomValue())
		next.Partition = int32(number * 7919 % job.Partitions)
		binary.BigEndian.PutUint64(next.Value, uint64(number))
		binary.BigEndian.PutUint64(next.Value[8:], uint64(time.Now().UnixNano()))
		client.Produce(ctx, next, acknowledged)
	}
	must(client.Flush(ctx))
	result.Written = job.Partitions + job.Records
	return nil
}

// follow reads what `pace` writes, in a group of its own.
func follow(number int, result *outcome, begin func() time.Time) func() {
	client := connect(kgo.ConsumerGroup(group(number)), kgo.ConsumeTopics(job.Topic))
	for count := 0; count < job.Backlog; {
		count += poll(client).NumRecords()
	}
	seen := make([]bool, job.Records)
	begin()
	for result.Operations < job.Records {
		fetches, now := poll(client), time.Now().UnixNano()
		fetches.EachRecord(func(received *kgo.Record) {
			sequence, sent := binary.BigEndian.Uint64(received.Value), binary.BigEndian.Uint64(received.Value[8:])
			if seen[sequence] {
				log.Fatalf("record %d arrived twice", sequence)
			}
			seen[sequence] = true
			result.Ages = append(result.Ages, float64(now-int64(sent))/1e9)
			result.Operations++
		})
	}
	return func() { // leaves the group, so that its session does not expire during a later run
		limited, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		_ = client.LeaveGroupContext(limited)
	}
}
