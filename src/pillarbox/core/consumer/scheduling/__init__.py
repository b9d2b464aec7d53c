"""The rules that decide which buffered event runs next. These modules start no threads and perform no I/O."""
