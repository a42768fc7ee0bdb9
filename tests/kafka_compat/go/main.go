// The franz-go scenario.
package main

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

var (
	ctx    = context.Background()
	prefix = os.Args[2]
	topic  = prefix + "t"
	codecs = []kgo.CompressionCodec{
		kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression(),
	}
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

func client(options ...kgo.Opt) *kgo.Client {
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(os.Args[1]), kgo.DefaultProduceTopic(topic))...))
}

func consume(admin *kadm.Client, name string, options ...kgo.Opt) {
	group := prefix + name
	consumer := client(append(options, kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic))...)
	defer consumer.Close()
	var records []string
	for len(records) < len(codecs) {
		fetches := consumer.PollFetches(ctx)
		for _, r := range must(fetches.Records(), fetches.Err()) {
			records = append(records, fmt.Sprint(r.Partition, r.Offset, r.Key, crc32.ChecksumIEEE(r.Value), r.Headers))
		}
	}
	slices.Sort(records)
	report(name+" consume", records)
	report(name+" commit", consumer.CommitUncommittedOffsets(ctx))
	lag := must(admin.Lag(ctx, group))[group]
	report(name+" lag", []any{lag.State, lag.Protocol, len(lag.Members), lag.Lag.Total(), lag.Error()})
}

func main() {
	admin := kadm.NewClient(client())
	configs := map[string]*string{"max.message.bytes": kadm.StringPtr("2000")}
	report("create", must(admin.CreateTopic(ctx, 2, 1, configs, topic)).NumPartitions)
	_, err := admin.CreateTopic(ctx, 2, 1, nil, topic)
	report("create existing", err)
	for i, codec := range codecs {
		record := kgo.KeyStringRecord(fmt.Sprint(i), strings.Repeat("v", 500+i))
		record.Headers = []kgo.RecordHeader{{Key: "h", Value: []byte{1}}}
		must(client(kgo.ProducerBatchCompression(codec)).ProduceSync(ctx, record).First())
		report(fmt.Sprint("produce codec ", i), fmt.Sprint(record.Partition, record.Offset))
	}
	consume(admin, "default")
	consume(admin, "static", kgo.Balancers(kgo.RangeBalancer()), kgo.InstanceID("i"))
	producer := client(kgo.ProducerBatchCompression(kgo.NoCompression()))
	report("too large", producer.ProduceSync(ctx, kgo.KeySliceRecord([]byte("k"), make([]byte, 3000))).FirstErr())
	report("after too large", must(producer.ProduceSync(ctx, kgo.KeyStringRecord("k", "v")).First()).Offset)
	report("transaction", client(kgo.TransactionalID(prefix+"x")).BeginTransaction())
	report("delete", must(admin.DeleteTopic(ctx, topic)).Topic)
}
