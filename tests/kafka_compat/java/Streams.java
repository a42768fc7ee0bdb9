import java.nio.file.Files;
import java.util.*;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.Materialized;

/** An at-least-once word count. The second run has no local state, so it restores the counts from the changelog. */
class Streams extends Scenario {
    static final int WORDS = 300;

    public static void main(String[] arguments) throws Exception {
        start(arguments);
        String input = topic("words", 2), output = topic("counts", 1);
        var builder = new StreamsBuilder();
        builder.<String, String>stream(input).groupBy((key, word) -> word).count(Materialized.as("store"))
            .toStream().mapValues(count -> count.toString()).to(output);
        var topology = builder.build();
        var counts = new TreeMap<String, Integer>();
        try (var producer = producer(); var consumer = consumer("group.id", prefix + "reader")) {
            consumer.subscribe(List.of(output));
            for (int run = 1; run <= 2; run++) {
                for (int i = 0; i < WORDS; i++) producer.send(new ProducerRecord<>(input, "k" + i, "w" + i * i % 7));
                var state = Files.createTempDirectory("streams");
                String serde = Serdes.StringSerde.class.getName();
                var settings = settings(
                    "application.id", prefix + "app", "state.dir", state.toString(), "commit.interval.ms", "100",
                    "group.instance.id", "one", "default.key.serde", serde, "default.value.serde", serde);
                try (var streams = new KafkaStreams(topology, settings)) {
                    streams.start();
                    while (counts.values().stream().mapToInt(n -> n).sum() < run * WORDS) {
                        if (streams.state() == KafkaStreams.State.ERROR) throw new IllegalStateException("Streams failed");
                        consumer.poll(POLL).forEach(record -> counts.put(record.key(), Integer.valueOf(record.value())));
                    }
                } finally {
                    Utils.delete(state.toFile());
                }
                report("counts after run " + run, counts);
            }
        }
        report("topics", admin.listTopics().names().get().stream().filter(t -> t.startsWith(prefix)).sorted().toList());
    }
}
