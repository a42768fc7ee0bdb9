// kafka-go as a reader. It has its own module, because the other Go clients would upgrade the lz4 library that it pins.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/segmentio/kafka-go"
)

func main() {
	level := kafka.ReadUncommitted
	if os.Args[3] == "read_committed" {
		level = kafka.ReadCommitted
	}
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: []string{os.Args[1]}, Topic: os.Args[2], IsolationLevel: level, MaxWait: time.Second})
	for {
		record, err := reader.ReadMessage(context.Background())
		if err != nil {
			panic(err)
		}
		key, size := string(record.Key), len(record.Value)
		if strings.HasPrefix(key, "\x00") {
			key = "marker" // kafka-go delivers control records
		}
		if record.Value == nil {
			size = -1
		}
		fmt.Println(record.Offset, key, size)
		if key == "end" {
			return
		}
	}
}
