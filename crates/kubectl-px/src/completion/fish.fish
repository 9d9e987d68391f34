# Completion of kubectl-px and kubectl-create-lease for fish: kubectl px completion fish | source
#
# The plugin answers `__complete WORDS` with one candidate per line, which may have a tab and a description. Its last line
# is :0 if the shell may offer file names, and :4 if not.
function __kubectl_px
    # The words before the cursor, and then the one that is being typed.
    set -l words (commandline -opc) (commandline -ct)
    set -l answer ($words[1] __complete $words[2..] 2>/dev/null)
    if test "$answer" = :0
        __fish_complete_path (commandline -ct)
    else
        string match -v ':*' -- $answer
    end
end
complete -c kubectl-px -f -a '(__kubectl_px)'
complete -c kubectl-create-lease -f -a '(__kubectl_px)'
