package metaflow.java;

/**
 * What a server has read from a connection since it last wrote to it. Nothing is parsed here: the host's
 * agent knows which request is pending on the socket.
 */
final class Request {
    final Connection connection;

    Request(Connection connection) {
        this.connection = connection;
    }

    /** False once its file descriptor may stand for a later request. */
    boolean isCurrent() {
        return connection.isServing(this);
    }
}
