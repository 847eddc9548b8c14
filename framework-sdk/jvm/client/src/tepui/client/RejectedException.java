package tepui.client;

import java.io.IOException;

/** The leader rejected a call. It had no effect, and repeating it does not help. */
public class RejectedException extends IOException {
    private static final long serialVersionUID = 1;

    private final int status;

    public RejectedException(int status, String message) {
        super(message);
        this.status = status;
    }

    /** Returns the HTTP status. */
    public int status() {
        return status;
    }
}
