import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;

/** The Java share consumer, kafka-share-groups and kafka-console-share-consumer. */
class Share extends Tools {
    static final String SHARE = "consumer.group.ShareGroupCommand";

    public static void main(String[] arguments) throws Exception {
        start(arguments);
        interceptExit();
        tool("set config", CONFIGS, "--alter --group @g --add-config share.auto.offset.reset=earliest");
        tool("describe config", CONFIGS, "--describe --group @g");
        String topic = topic("t", 1);
        try (var producer = producer("compression.type", "lz4", "linger.ms", "1000")) {
            for (int i = 0; i < 10; i++) producer.send(new ProducerRecord<>(topic, "k" + i, "v" + i));
        }
        consume(topic);
        tool("empty state", SHARE, "--describe --state --group @g");
        tool("dry run", SHARE, "--reset-offsets --group @g --all-topics --to-latest --dry-run");
        tool("reset", SHARE, "--reset-offsets --group @g --topic @t --to-earliest --execute");
        tool("offsets after reset", SHARE, "--describe --group @g");
        tool("console", "consumer.ConsoleShareConsumer", "--group @g --topic @t --max-messages 10"
            + " --formatter-property print.key=true --formatter-property print.delivery=true");
        tool("offsets after console", SHARE, "--describe --group @g");
        tool("reset new group", SHARE, "--reset-offsets --group @new --topic @t --to-latest --execute");
        report("list", matches(prefix + "\\w+", run(SHARE, "--list")).stream().sorted().toList());
        report("list consumer groups", matches(prefix + "\\w+", run(GROUPS, "--list")));
        report("list all groups", matches(prefix + "g .*\\w", run("GroupsCommand", "--list").replaceAll(" +", " ")));
        tool("delete offsets", SHARE, "--delete-offsets --group @g --topic @t");
        tool("offsets after deletion", SHARE, "--describe --group @g");
        tool("delete", SHARE, "--delete --group @new");
        System.exit(0);
    }

    static void consume(String topic) throws Exception {
        var settings = settings("group.id", prefix + "g", "client.id", "c", "max.poll.records", "4",
            "share.acknowledgement.mode", "explicit", "share.acquire.mode", "record_limit");
        try (var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            var deliveries = new ArrayList<String>();
            var errors = new HashSet<>();
            boolean renewed = false;
            int largest = 0;
            while (deliveries.size() < 15) {
                var records = consumer.poll(POLL);
                largest = Math.max(largest, records.count());
                for (var record : records) {
                    deliveries.add(record.value() + "#" + record.deliveryCount().get());
                    consumer.acknowledge(record, switch (record.key()) {
                        case "k1" -> AcknowledgeType.RELEASE;
                        case "k2" -> AcknowledgeType.REJECT;
                        case "k3" -> renewed ? AcknowledgeType.ACCEPT : AcknowledgeType.RENEW;
                        default -> AcknowledgeType.ACCEPT;
                    });
                    renewed |= record.key().equals("k3");
                }
                consumer.commitSync().values().forEach(error -> error.ifPresent(errors::add));
            }
            report("deliveries", deliveries.stream().sorted().toList());
            report("largest poll", largest);
            report("errors", errors);
            report("lock timeout", consumer.acquisitionLockTimeoutMs());
            tool("state", SHARE, "--describe --state --group @g");
            report("members", matches("/127.*\\w", run(SHARE, "--describe --members --group @g").replaceAll(" +", " ")));
            // FlyQ finishes a failed record shortly after the response.
            while (!run(SHARE, "--describe --group @g").strip().endsWith(" 0")) Thread.sleep(50);
            tool("offsets", SHARE, "--describe --group @g");
        }
    }
}
