"""The parts of bash that ``command_lines.script`` follows a script with. Nothing is run. Pure.

``word_syntax`` and ``syntax`` turn the text into a ``tree``. ``state`` holds variables and their scopes, ``expansion``
puts them into words, ``builtin_commands`` changes them, and ``conditions`` decides the tests that can be decided.
``expansion`` also knows the only commands whose output is read.
"""
