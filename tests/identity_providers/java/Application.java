import java.io.FileReader;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The Java application: `Application PROPERTIES TOPIC`. */
class Application {
    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        var settings = new Properties();
        settings.load(new FileReader(arguments[0]));
        var topic = arguments[1];
        settings.put("group.id", topic);
        settings.put("auto.offset.reset", "earliest");
        new Thread(() -> consume(settings, topic)).start();
        produce(settings, topic);
    }

    static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    static void produce(Properties settings, String topic) {
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        for (var numbers = new Scanner(System.in); numbers.hasNextLine(); ) {
            var number = numbers.nextLine();
            producer.send(new ProducerRecord<>(topic, Integer.parseInt(number) % 3, null, number), (sent, error) -> {
                if (error != null) fail(error);
                System.out.println("acknowledged " + number);
            });
        }
    }

    static void consume(Properties settings, String topic) {
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) System.out.println("consumed " + record.value());
        }
    }
}
