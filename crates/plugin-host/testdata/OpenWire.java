// A broker and a client for record.py: OpenWire.java PORT. Prints each command that the client exchanges.

import java.io.IOException;
import javax.jms.*;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.command.ExceptionResponse;
import org.apache.activemq.command.MessageDispatch;
import org.apache.activemq.transport.*;

public class OpenWire {
    static final String TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    static void count(Object command, Object response) {
        String name = command instanceof Message ? "Message" : command.getClass().getSimpleName();
        System.out.println("call " + name + (response instanceof ExceptionResponse ? " error" : " ok"));
    }

    static class Counter extends TransportFilter {
        Counter(Transport next) { super(next); }

        public Object request(Object command, int timeout) throws IOException { return request(command); }

        public Object request(Object command) throws IOException {
            Object response = next.request(command);
            count(command, response);
            return response;
        }

        public void oneway(Object command) throws IOException {
            if (command instanceof Message) count(command, null);
            next.oneway(command);
        }

        public void onCommand(Object command) {
            if (command instanceof MessageDispatch) count(command, null);
            super.onCommand(command);
        }
    }

    public static void main(String[] arguments) throws Exception {
        String url = "tcp://127.0.0.1:" + arguments[0];
        var broker = new BrokerService();
        broker.setPersistent(false);
        broker.setUseJmx(false);
        broker.setAdvisorySupport(false);
        broker.addConnector(url);
        broker.start();
        var connection = new ActiveMQConnectionFactory(url + "?jms.watchTopicAdvisories=false") {
            protected Transport createTransport() throws JMSException {
                return new Counter(super.createTransport());
            }
        }.createConnection();
        connection.setClientID("shop");
        connection.start();
        var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        var queue = session.createQueue("orders");
        var producer = session.createProducer(queue);
        var consumer = session.createConsumer(queue);
        for (String text : new String[] {"secret", "secret" + "x".repeat(100_000), "secret"}) {
            var message = session.createTextMessage(text);
            message.setStringProperty("traceparent", TRACEPARENT);
            producer.send(message);
            consumer.receive();
            producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
        }
        try {
            session.unsubscribe("missing");
        } catch (InvalidDestinationException expected) {
        }
        connection.close();
        broker.stop();
    }
}
