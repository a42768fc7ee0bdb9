import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.*;

/** The word count of exactly_once.py in Kafka Streams. It runs until it is killed or fails. */
class ExactlyOnce extends Scenario {
    public static void main(String[] arguments) {
        address = arguments[0];
        var builder = new StreamsBuilder();
        builder.<String, String>stream("words").map((number, word) -> KeyValue.pair(word, number)).groupByKey()
            .aggregate(() -> "0", (word, number, last) -> Integer.parseInt(last.split(" ")[0]) + 1 + " " + number)
            .toStream().to("counts");
        String serde = Serdes.StringSerde.class.getName();
        var streams = new KafkaStreams(builder.build(), settings(
            "application.id", "app", "processing.guarantee", "exactly_once_v2", "state.dir", arguments[1],
            "commit.interval.ms", "500", "statestore.cache.max.bytes", "0", "group.instance.id", "one",
            "enable.metrics.push", "false", "default.key.serde", serde, "default.value.serde", serde));
        streams.setUncaughtExceptionHandler(error -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
            return null;
        });
        streams.start();
    }
}
