// Transactions of franz-go, which follows KIP-890.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

var (
	ctx           = context.Background()
	input, output = os.Args[2] + "in", os.Args[2] + "out"
	seed          = kgo.SeedBrokers(os.Args[1])
	committed     = kgo.FetchIsolationLevel(kgo.ReadCommitted())
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func report(step string, result any) {
	var code *kerr.Error
	if err, ok := result.(error); ok && errors.As(err, &code) {
		result = code.Message
	}
	fmt.Println(step, "=>", result)
}

func write(client *kgo.Client, value string) {
	must(0, client.BeginTransaction())
	must(client.ProduceSync(ctx, &kgo.Record{Topic: input, Value: []byte(value)}).First())
}

// copyRecords copies each record in a transaction of its own, and aborts the first attempt.
func copyRecords() {
	session := must(kgo.NewGroupTransactSession(
		seed, committed, kgo.TransactionalID(output), kgo.ConsumerGroup(output), kgo.ConsumeTopics(input),
	))
	defer session.Close()
	for attempt := range 3 {
		record := session.PollRecords(ctx, 1).Records()[0]
		must(0, session.Begin())
		must(session.ProduceSync(ctx, &kgo.Record{Topic: output, Value: record.Value}).First())
		report(fmt.Sprint("copy ", attempt), fmt.Sprint(string(record.Value), " ", must(session.End(ctx, attempt > 0))))
	}
}

func main() {
	admin := kadm.NewClient(must(kgo.NewClient(seed)))
	must(admin.CreateTopics(ctx, 1, 1, nil, input, output))
	first, second := must(kgo.NewClient(seed, kgo.TransactionalID(input))), must(kgo.NewClient(seed, kgo.TransactionalID(input)))
	write(first, "committed")
	report("commit", first.EndTransaction(ctx, kgo.TryCommit))
	write(first, "aborted")
	report("abort", first.EndTransaction(ctx, kgo.TryAbort))
	write(first, "fenced")
	described := must(admin.DescribeTransactions(ctx, input))[input]
	report("describe", []any{described.State, described.ProducerEpoch, described.Topics.Sorted()})
	write(second, "successor")
	report("fenced commit", first.EndTransaction(ctx, kgo.TryCommit))
	report("successor commit", second.EndTransaction(ctx, kgo.TryCommit))
	copyRecords()
	reader, values := must(kgo.NewClient(seed, committed, kgo.ConsumeTopics(output))), []string{}
	for len(values) < 2 {
		reader.PollFetches(ctx).EachRecord(func(r *kgo.Record) { values = append(values, fmt.Sprint(r.Offset, string(r.Value))) })
	}
	report("output", values)
	report("offset", must(admin.FetchOffsets(kadm.RequireStable(ctx), output))[input][0].At)
}
