import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;

/** Transactions of the Java client, which follows KIP-890. */
class Transactions extends Scenario {
    public static void main(String[] arguments) throws Exception {
        start(arguments);
        report("version", admin.describeFeatures().featureMetadata().get().finalizedFeatures().get("transaction.version"));
        var broker = new ConfigResource(ConfigResource.Type.BROKER, "1");
        report("timeout limit", admin.describeConfigs(List.of(broker)).all().get().get(broker).get("transaction.max.timeout.ms").value());
        try (var producer = producer("transactional.id", prefix + "long", "transaction.timeout.ms", "3600000")) {
            run("timeout too long", producer::initTransactions);
        }
        commitAndAbort(topic("basic", 1));
        for (String protocol : List.of("classic", "consumer")) copy(topic("copy-" + protocol, 1), protocol);
        fence(topic("fence", 1));
        timeOut(topic("timeout", 1));
    }

    static void run(String step, Runnable action) {
        attempt(step, () -> {
            action.run();
            return "ok";
        });
    }

    static KafkaProducer<String, String> transactional(String id, String timeoutMs) {
        var producer = producer("transactional.id", id, "transaction.timeout.ms", timeoutMs, "max.request.size", "30000000");
        producer.initTransactions();
        return producer;
    }

    static void write(KafkaProducer<String, String> producer, String topic, String value) throws Exception {
        producer.beginTransaction();
        producer.send(new ProducerRecord<>(topic, value)).get();
    }

    /** Reads until the position has passed the last marker. */
    static void read(String step, String topic, long end) {
        for (String level : List.of("read_committed", "read_uncommitted")) {
            try (var consumer = consumer("isolation.level", level, "fetch.max.wait.ms", "50")) {
                var partition = new TopicPartition(topic, 0);
                var values = new ArrayList<String>();
                consumer.assign(List.of(partition));
                while (consumer.position(partition) < end) consumer.poll(POLL).forEach(r -> values.add(r.offset() + ":" + r.value()));
                report(step + " " + level, values + ", lag " + consumer.currentLag(partition).getAsLong());
            }
        }
    }

    static void commitAndAbort(String topic) throws Exception {
        try (var producer = transactional(topic, "60000")) {
            write(producer, topic, "committed");
            producer.commitTransaction();
            producer.beginTransaction();
            run("empty commit", producer::commitTransaction);
            write(producer, topic, "failed");
            attempt("too large", () -> producer.send(new ProducerRecord<>(topic, "x".repeat(20_000_000))).get());
            run("commit after a failed send", producer::commitTransaction);
            producer.abortTransaction();
            write(producer, topic, "second");
            producer.commitTransaction();
            write(producer, topic, "aborted");
            producer.abortTransaction();
        }
        read("basic", topic, 8);
    }

    static void copy(String topic, String protocol) throws Exception {
        var partition = new TopicPartition(topic, 0);
        try (var producer = transactional(topic, "60000"); var consumer = consumer("group.id", topic, "group.protocol", protocol, "enable.auto.commit", "false")) {
            consumer.subscribe(List.of(topic));
            while (consumer.assignment().isEmpty()) consumer.poll(POLL);
            for (int offset = 1; offset <= 2; offset++) {
                write(producer, topic, "v");
                producer.sendOffsetsToTransaction(Map.of(partition, new OffsetAndMetadata(offset)), consumer.groupMetadata());
                if (offset == 1) producer.commitTransaction();
                else producer.abortTransaction();
            }
            var member = consumer.groupMetadata();
            consumer.unsubscribe();
            producer.beginTransaction();
            run(protocol + " former member", () -> producer.sendOffsetsToTransaction(Map.of(partition, new OffsetAndMetadata(3)), member));
            run(protocol + " abort", producer::abortTransaction);
            report(protocol + " committed", consumer.committed(Set.of(partition)).get(partition).offset());
        }
    }

    static void fence(String topic) throws Exception {
        try (var first = transactional(topic, "60000")) {
            write(first, topic, "fenced");
            try (var second = transactional(topic, "60000")) {
                run("fenced commit", first::commitTransaction);
                write(second, topic, "fenced by an administrator");
                admin.fenceProducers(List.of(topic)).all().get();
                attempt("fenced send", () -> second.send(new ProducerRecord<>(topic, "v")).get());
            }
        }
        read("fence", topic, 4);
    }

    static void timeOut(String topic) throws Exception {
        try (var producer = transactional(topic, "3000")) {
            write(producer, topic, "timed out");
            read("timeout", topic, 2);
            while (admin.describeTransactions(List.of(topic)).description(topic).get().state() != TransactionState.COMPLETE_ABORT) Thread.sleep(10);
            attempt("send after the timeout", () -> producer.send(new ProducerRecord<>(topic, "v")).get());
            run("abort after the timeout", producer::abortTransaction);
            attempt("next transaction", () -> {
                write(producer, topic, "next");
                producer.commitTransaction();
                return "ok";
            });
        }
    }
}
