import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;

/** The Java producer and consumer. */
class Client extends Scenario {
    static final List<String> CODECS = List.of("none", "gzip", "snappy", "lz4", "zstd");

    public static void main(String[] arguments) throws Exception {
        start(arguments);
        String topic = topic("t", 2);
        for (String codec : CODECS) {
            try (var producer = producer("compression.type", codec)) {
                var record = new ProducerRecord<>(topic, codec, codec.repeat(100));
                record.headers().add("h", null).add("h", new byte[] {1});
                report("produce " + codec, producer.send(record).get());
            }
        }
        group(topic, "eager", "group.protocol", "classic");
        group(topic, "cooperative", "partition.assignment.strategy", CooperativeStickyAssignor.class.getName());
        group(topic, "848", "group.protocol", "consumer");
        errors(topic);
    }

    static void group(String topic, String name, String key, String value) throws Exception {
        String[] settings = {"group.id", prefix + name, key, value};
        try (var first = consumer(settings); var second = consumer(settings)) {
            first.subscribe(List.of(topic));
            var records = new ArrayList<String>();
            while (records.size() < CODECS.size()) {
                for (var r : first.poll(POLL)) {
                    int headers = Arrays.hashCode(r.headers().toArray());
                    records.add(List.of(r.partition(), r.offset(), r.key(), r.value().hashCode(), headers).toString());
                }
            }
            Collections.sort(records);
            report(name + " consume", records);
            first.commitSync();
            if (name.equals("848")) second.subscribe(new SubscriptionPattern(topic + ".*"));
            else second.subscribe(List.of(topic));
            int repeated = 0;
            while (first.assignment().size() != 1 || second.assignment().size() != 1) {
                repeated += first.poll(POLL).count() + second.poll(POLL).count();
            }
            var positions = new TreeMap<Integer, Long>();
            for (var member : List.of(first, second)) {
                member.assignment().forEach(p -> positions.put(p.partition(), member.position(p)));
            }
            report(name + " rebalance", positions + ", repeated " + repeated);
            attempt(name + " delete active", () -> admin.deleteConsumerGroups(List.of(prefix + name)).all().get());
        }
    }

    static void errors(String topic) {
        try (var producer = producer("max.request.size", "30000000")) {
            attempt("too large", () -> producer.send(new ProducerRecord<>(topic, 0, "k", "x".repeat(20_000_000))).get());
            attempt("after too large", () -> producer.send(new ProducerRecord<>(topic, 0, "k", "v")).get());
            attempt("invalid topic", () -> producer.send(new ProducerRecord<>("a b", "v")).get());
            attempt("internal topic", () -> producer.send(new ProducerRecord<>("__consumer_offsets", "v")).get());
            attempt("new topic", () -> producer.send(new ProducerRecord<>(prefix + "new", "v")).get());
        }
        try (var consumer = consumer("auto.offset.reset", "none", "group.id", prefix + "none")) {
            var partition = new TopicPartition(topic, 0);
            consumer.assign(List.of(partition));
            attempt("no offset", () -> consumer.position(partition));
            consumer.seek(partition, 99);
            attempt("out of range", () -> consumer.poll(POLL.multipliedBy(300)).count());
        }
        try (var producer = producer("transactional.id", prefix + "x")) {
            attempt("transaction", () -> {
                producer.initTransactions();
                return "ok";
            });
        }
    }
}
