import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.function.Function;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.testcontainers.containers.GenericContainer;
import org.testcontainers.kafka.ConfluentKafkaContainer;
import org.testcontainers.kafka.KafkaContainer;
import org.testcontainers.utility.DockerImageName;

/** Starts the image in the first argument with each of Testcontainers' Kafka classes, and prints a record from each. */
public class Modules {
    @SuppressWarnings("deprecation")
    public static void main(String[] arguments) throws Exception {
        DockerImageName image = DockerImageName.parse(arguments[0]);
        DockerImageName apache = image.asCompatibleSubstituteFor("apache/kafka");
        DockerImageName confluent = image.asCompatibleSubstituteFor("confluentinc/cp-kafka");
        roundTrip("KafkaContainer", new KafkaContainer(apache), KafkaContainer::getBootstrapServers);
        roundTrip("ConfluentKafkaContainer", new ConfluentKafkaContainer(confluent),
            ConfluentKafkaContainer::getBootstrapServers);
        roundTrip("deprecated, ZooKeeper", new org.testcontainers.containers.KafkaContainer(confluent),
            org.testcontainers.containers.KafkaContainer::getBootstrapServers);
        roundTrip("deprecated, KRaft", new org.testcontainers.containers.KafkaContainer(confluent).withKraft(),
            org.testcontainers.containers.KafkaContainer::getBootstrapServers);
    }

    static <C extends GenericContainer<C>> void roundTrip(String value, C container, Function<C, String> address)
            throws Exception {
        try (container) {
            // With any image, the library's script can start while it is being copied, and fail with "Text file busy".
            container.withStartupAttempts(2).start();
            String servers = address.apply(container);
            Map<String, Object> writing = Map.of("bootstrap.servers", servers);
            try (var producer = new KafkaProducer<>(writing, new StringSerializer(), new StringSerializer())) {
                producer.send(new ProducerRecord<>("orders", value)).get();
            }
            Map<String, Object> reading =
                Map.of("bootstrap.servers", servers, "group.id", "readers", "auto.offset.reset", "earliest");
            try (var consumer = new KafkaConsumer<>(reading, new StringDeserializer(), new StringDeserializer())) {
                consumer.subscribe(List.of("orders"));
                ConsumerRecords<String, String> records = consumer.poll(Duration.ofSeconds(60));
                System.out.println(records.iterator().next().value());
            }
        }
    }
}
