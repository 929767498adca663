package metaflow.java;

import java.lang.reflect.Field;
import java.lang.reflect.Method;

/** Looks up private members of the JDK. If one is missing, this agent does not start. */
final class Members {
    static Field field(String type, String name) {
        try {
            Field field = type(type).getDeclaredField(name);
            field.setAccessible(true);
            return field;
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException("this JDK is not supported", error);
        }
    }

    static Method method(String type, String name, Class<?>... parameters) {
        try {
            Method method = type(type).getDeclaredMethod(name, parameters);
            method.setAccessible(true);
            return method;
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException("this JDK is not supported", error);
        }
    }

    /** The class is not initialized, because it may read properties that the application has yet to set. */
    static Class<?> type(String name) throws ClassNotFoundException {
        return Class.forName(name, false, ClassLoader.getPlatformClassLoader());
    }
}
